/* Lets the handshakes of TCP connections skip the VXLAN devices and the hosts' IP stacks.
 *
 * The host treats all tunnel packets between the same MAC addresses alike, whatever connection they
 * carry. So these maps remember what it did with one handshake, and the next ones borrow that. They
 * still pass both routers, whose connection tracking and policies must see every connection.
 *
 * The host must be asked again after LIFETIME. Therefore a packet that has borrowed an entry never
 * renews one, and its connection's period ends with that entry.
 *
 * Sealed routers neither write nor read these maps.
 */

#pragma once

#include "cache.h"

#define HANDSHAKES_LOG2 10

/* A SYN that the host has sent. */
struct departure {
	__u64 until;
	__u32 generation, router, vxlan, device;
	union tunnel tunnel;
};

/* A packet of a handshake that the host has accepted. */
struct arrival {
	__u64 until;
	__u32 generation, router, vxlan, device;
	__be32 sender, receiver;
	__u32 label[LABEL_WORDS];
};

struct locked_departure {
	struct bpf_spin_lock lock;
	struct departure entry;
};

struct locked_arrival {
	struct bpf_spin_lock lock;
	struct arrival entry;
};

/* Both maps are indexed by the hash of the inner Ethernet header. The latest entry wins. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << HANDSHAKES_LOG2);
	__type(key, __u32);
	__type(value, struct locked_departure);
} departures SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << HANDSHAKES_LOG2);
	__type(key, __u32);
	__type(value, struct locked_arrival);
} arrivals SEC(".maps");

static __always_inline void *by_frame(void *map, const __u32 *frame)
{
	__u64 hash = mix(mix(0, frame[0] | (__u64)frame[1] << 32), frame[2] | (__u64)frame[3] << 32);
	__u32 index = hash >> (64 - HANDSHAKES_LOG2);

	return bpf_map_lookup_elem(map, &index);
}

/* Remember the headers of a SYN that has passed the host with a valid ticket of this slot. */
static __always_inline void note_departure(struct slot *slot, __u32 ticket, __u32 device,
					   const union tunnel *tunnel)
{
	struct locked_departure *found = by_frame(&departures, &tunnel->words[FRAME_START]);
	const struct flight *flight = only_entry(&in_flight);
	__u32 generation, router;
	__u64 until;

	if (!found || !flight)
		return;
	bpf_spin_lock(&slot->lock);
	until = slot->ticket == ticket ? slot->until : 0;
	generation = slot->generation;
	router = slot->near.flow.router;
	bpf_spin_unlock(&slot->lock);

	bpf_spin_lock(&found->lock);
	found->entry.until = until;
	found->entry.generation = generation;
	found->entry.router = router;
	found->entry.vxlan = flight->vxlan;
	found->entry.device = device;
	found->entry.tunnel = *tunnel;
	bpf_spin_unlock(&found->lock);
}

/* Find out how the host sends a frame that leaves a router through this VXLAN device. */
static __always_inline bool find_departure(struct __sk_buff *skb, __u32 generation, __u32 router,
					   struct departure *departure)
{
	struct locked_departure *found;
	union frame frame = {};

	if (load(skb, 0, &frame.eth, ETH_HLEN) || !(found = by_frame(&departures, frame.words)))
		return false;
	bpf_spin_lock(&found->lock);
	*departure = found->entry;
	bpf_spin_unlock(&found->lock);
	return departure->generation == generation && departure->router == router &&
	       departure->vxlan == skb->ifindex &&
	       same_words(&departure->tunnel.words[FRAME_START], frame.words, FRAME_WORDS) &&
	       bpf_ktime_get_coarse_ns() < departure->until;
}

/* Describe the packets that a slot gets from its tunnel. The caller holds the lock. */
static __always_inline void describe_arrival(const struct slot *slot, struct arrival *arrival)
{
	arrival->until = slot->until;
	arrival->generation = slot->generation;
	arrival->router = slot->near.flow.router;
	arrival->vxlan = slot->vxlan;
	arrival->device = slot->device;
	arrival->sender = slot->far.flow.node;
	arrival->receiver = slot->tunnel.ip.saddr;
	__builtin_memcpy(arrival->label, slot->label, sizeof(arrival->label));
}

static __always_inline void note_arrival(const struct arrival *arrival)
{
	struct locked_arrival *found =
		by_frame(&arrivals, &arrival->label[FRAME_START - LABEL_START]);

	if (!found)
		return;
	bpf_spin_lock(&found->lock);
	found->entry = *arrival;
	bpf_spin_unlock(&found->lock);
}

/* Return the time until which the host is known to accept packets with these headers, or 0. Fill
 * in the router and its VXLAN device, which would get them. */
static __always_inline __u64 find_arrival(const union tunnel *tunnel, __u32 generation,
					  __u32 device, struct flow *target)
{
	struct locked_arrival *found = by_frame(&arrivals, &tunnel->words[FRAME_START]);
	const struct arrival *arrival;
	__u64 until = 0;

	if (!found)
		return 0;
	arrival = &found->entry;
	bpf_spin_lock(&found->lock);
	if (arrival->generation == generation && arrival->device == device &&
	    arrival->sender == tunnel->ip.saddr && arrival->receiver == tunnel->ip.daddr &&
	    same_words(arrival->label, &tunnel->words[LABEL_START], LABEL_WORDS))
		until = arrival->until;
	target->router = arrival->router;
	target->port = arrival->vxlan;
	bpf_spin_unlock(&found->lock);
	return until;
}
