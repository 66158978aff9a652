/* The cache of connections, which all programs use. See docs/internals/fast-path.md.
 *
 * A slot holds one connection for one period. Within that period it records only what the ordinary
 * path has done with packets that entered it after the period began: these carry the slot's ticket
 * in skb->tc_index, and are recognised by it when they leave. The period ends after LIFETIME, when
 * the agent starts a new generation, or with an RST or a client's SYN.
 *
 * A router's connection tracking must see the handshake, and every packet from a FIN on. Those
 * without data still skip the tunnel's ordinary path, once that has accepted both directions. Data
 * after a FIN ends the period, so that a half-closed connection can be cached again.
 *
 * A connection has two sides. The near one is the port whose packet began the period; the routing
 * mesh's link to the host counts as a port. The far one is wherever that packet left: a port or a
 * tunnel. A packet from the far side must then arrive at the near one, which proves that the two
 * belong together, however the router has translated them.
 *
 * A restarted agent takes over the maps "state", "received", "resets" and "traffic" from programs
 * that may be of another release, and reads their "stamps". Give these maps a new name when their
 * layout changes. It takes over the other maps only from the same build.
 */

#pragma once

#include "packet.h"

#define SLOTS_LOG2 14
#define SLOT_MASK ((1 << SLOTS_LOG2) - 1)
#define FAR_SIDES_LOG2 16
#define MAX_RESETS 65536
#define MAX_WAITING 8192
#define LIFETIME 1000000000 /* nanoseconds */
#define NO_DEADLINE (~0ull)
#define ALWAYS_FITS 500     /* bytes; with a tunnel's headers, below the smallest path MTU */

#define ORDINARY TC_ACT_UNSPEC /* other filters and then the kernel get the packet */
#define FROM_FAR 1             /* added to a slot's ticket, which is even */
#define CACHED 0xffff          /* in place of a ticket */

/* In skb->cb[0] of a packet that crosses an uplink; cb[1] has the interface to send it through. */
#define QUEUED 0x6f766670
#define DIRECT 0x6f766671   /* it may skip the interface's queue */
#define RECEIVED 0x6f766672 /* the router gets it instead, as if the interface had received it */

char LICENSE[] SEC("license") = "Apache-2.0";

struct side {
	struct flow flow;
	union frame frame; /* Ethernet header for packets to a port */
	__u32 size;        /* largest IP packet allowed to this side; 0 until one was seen */
	bool settled;      /* it has sent since it got ordinary data, so its queue is empty */
	bool forwards;     /* the connection does not end right behind the port */
};

struct slot {
	struct bpf_spin_lock lock;
	__u32 generation;
	__u64 until;
	__u16 ticket;
	bool answered;         /* a packet from the far side has been given the ticket */
	bool closing;          /* a FIN has been seen, so no packet may bypass the router */
	bool lowers_ttl;       /* the router lowered the TTL of the first packet to the far side */
	bool in_handshake;     /* a SYN began the period, and the far side has not answered yet */
	__u32 far_index;       /* index in "far_sides" */
	struct side near, far; /* far.flow.place is 0 until a packet has left */

	/* The remaining fields are only used if the far side is on another node. */
	__u32 device;             /* the host's interface, or a sealed router's VXLAN device */
	__u32 vxlan;              /* the router's device for inbound packets */
	__s32 queued;             /* inbound payload on the ordinary path, not to be overtaken */
	__u32 label[LABEL_WORDS]; /* VXLAN and inner Ethernet header of inbound packets, or 0 */
	union tunnel tunnel;      /* headers for outbound packets */
};

/* The cache slots, indexed by the hash of the near side's flow. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << SLOTS_LOG2);
	__type(key, __u32);
	__type(value, struct slot);
} slots SEC(".maps");

/* Finds a slot by the hash of the far side's flow. Each value is that hash with the slot number in
 * its low bits. It is only a hint, so it needs no lock. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << FAR_SIDES_LOG2);
	__type(key, __u32);
	__type(value, __u64);
} far_sides SEC(".maps");

/* The slot that last issued a near-side ticket on this CPU. A packet from a port traverses the
 * ordinary path without being queued, so this finds its slot even after NAT. */
struct flight {
	__u32 number;
	__u32 ttl;   /* with which the packet entered */
	__u32 vxlan; /* the device through which a SYN has left the router, or 0 */
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct flight);
} in_flight SEC(".maps");

/* Optimisations that are safe on this kernel. See abilities.py. */
#define DIRECT_FROM_PORT 1
#define DIRECT_FROM_UNDERLAY 2
#define CLEARS_TUNNEL_STATE 4

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} abilities SEC(".maps");

struct state {
	__u32 generation;
	__u32 vxlan_port;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct state);
} state SEC(".maps");

/* TCP connections whose last packet on a port was a reset or unanswered data. Conntrack has missed
 * too many packets to detect this, so the agent expires their entries. */
#define WAS_RESET 0
#define UNANSWERED 1

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_RESETS);
	__type(key, struct flow);
	__type(value, __u8);
} resets SEC(".maps");

/* TCP connections whose last packet on the ordinary path carried data. The reply may have taken the
 * fast path. But data that is retransmitted after a whole period was not answered, because every
 * period begins with ordinary packets in both directions. */
struct waiting {
	__u64 since;
	__be32 sequence;
	__u32 inbound;
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_WAITING);
	__type(key, struct flow);
	__type(value, struct waiting);
} waiting SEC(".maps");

/* Digests by which the agent recognises its programs. No program reads them; see stamps.py. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 2);
	__uint(key_size, 4);
	__uint(value_size, 32);
} stamps SEC(".maps");

static __always_inline void *only_entry(void *map)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(map, &zero);
}

static __always_inline __u32 kernel_abilities(void)
{
	const __u32 *bits = only_entry(&abilities);

	return bits ? *bits : 0;
}

static __always_inline __u64 mix(__u64 hash, __u64 word)
{
	return (hash ^ hash >> 32 ^ word) * 0x9e3779b97f4a7c15;
}

static __always_inline __u64 hash_of(const struct flow *flow)
{
	__u64 hash = mix(0, flow->place);

	hash = mix(mix(hash, flow->local.halves[0]), flow->local.halves[1]);
	hash = mix(mix(hash, flow->remote.halves[0]), flow->remote.halves[1]);
	return mix(hash, flow->transport);
}

static __always_inline __u32 slot_number(__u64 near_hash)
{
	return near_hash >> (64 - SLOTS_LOG2);
}

static __always_inline struct slot *slot_at(__u32 number)
{
	return bpf_map_lookup_elem(&slots, &number);
}

/* Return the slot that probably has this far side. */
static __always_inline struct slot *slot_of_far(__u64 hash)
{
	__u32 index = hash >> (64 - FAR_SIDES_LOG2);
	const __u64 *hint = bpf_map_lookup_elem(&far_sides, &index);

	return hint && (*hint ^ hash) <= SLOT_MASK ? slot_at(*hint & SLOT_MASK) : NULL;
}

static __always_inline bool is_current(const struct slot *slot, __u32 generation, __u64 now)
{
	return slot->generation == generation && now < slot->until;
}

/* Whether packets bypass the router, so that no other connection may take the slot. */
static __always_inline bool is_in_use(const struct slot *slot)
{
	return slot->near.size && slot->far.size && !slot->closing;
}

/* Apply a packet's TCP flags to its slot. This only takes permissions away, so it needs no lock. */
static __always_inline void follow_flags(struct slot *slot, const struct packet *packet)
{
	if (packet->ending || (slot->closing && packet->payload && !packet->closing))
		slot->until = 0;
	else if (packet->closing)
		slot->closing = true;
}

/* Whether an inbound packet has the same label as the period's first one. The caller holds the
 * lock. A label's first word is never 0. */
static __always_inline bool keeps_label(struct slot *slot, const __u32 *label)
{
	if (!slot->label[0])
		__builtin_memcpy(slot->label, label, sizeof(slot->label));
	return same_words(slot->label, label, LABEL_WORDS);
}

/* Whether the router would forward a packet with this TTL. */
static __always_inline bool survives(const struct slot *slot, const struct packet *packet)
{
	return packet->ttl > slot->lowers_ttl;
}

/* Record that the ordinary path has delivered a packet to a side. The caller holds the lock. */
static __always_inline void accept(struct side *side, const struct packet *packet)
{
	__u32 size = packet->size > ALWAYS_FITS ? packet->size : ALWAYS_FITS;

	if (packet->payload)
		side->settled = false;
	/* A SYN does not count, because connection tracking must see the end of the handshake. */
	if (!packet->opening && size > side->size)
		side->size = size;
}

/* Let packets from the far side find a slot, unless a cached connection needs the same hint. */
static __always_inline void index_far_side(struct slot *slot, __u32 number, __u64 hash)
{
	__u32 index = hash >> (64 - FAR_SIDES_LOG2);
	__u64 *hint = bpf_map_lookup_elem(&far_sides, &index);
	const struct slot *holder = hint ? slot_at(*hint & SLOT_MASK) : NULL;

	if (!holder || (holder->far_index == index && holder != slot &&
			is_current(holder, slot->generation, slot->until - LIFETIME) &&
			is_in_use(holder)))
		return;
	slot->far_index = index;
	*hint = (hash & ~(__u64)SLOT_MASK) | number;
}

/* Record the far side when a packet with a near-side ticket leaves through "device": with a frame
 * for a port or a VXLAN device, or with a tunnel's headers. The period then ends at "until" at the
 * latest. Return the slot, or NULL if the ticket is not valid. */
static __always_inline struct slot *reach_far_side(__u32 ticket, __u32 router, __u32 device,
						   const struct packet *packet,
						   const union frame *frame,
						   const union tunnel *tunnel, __u64 until)
{
	const struct flight *flight = only_entry(&in_flight);
	struct slot *slot = flight ? slot_at(flight->number) : NULL;
	bool valid, first;

	if (!slot)
		return NULL;
	bpf_spin_lock(&slot->lock);
	valid = slot->ticket == ticket && slot->near.flow.router == router;
	first = valid && !slot->far.flow.place;
	if (first) {
		slot->far.flow = packet->flow;
		slot->lowers_ttl = packet->ttl < flight->ttl;
		slot->device = device;
		slot->queued = slot->label[0] = 0;
		if (tunnel)
			slot->tunnel = *tunnel;
		else
			slot->far.frame = *frame;
	}
	if (valid && same_flow(&slot->far.flow, &packet->flow))
		accept(&slot->far, packet);
	if (valid && until < slot->until)
		slot->until = until;
	bpf_spin_unlock(&slot->lock);
	if (first)
		index_far_side(slot, flight->number, hash_of(&packet->flow));
	return valid ? slot : NULL;
}

/* Send a packet across an uplink. The program at the other end forwards it to "interface". */
static __always_inline long cross_uplink(struct __sk_buff *skb, __u32 uplink, __u32 interface,
				      __u32 how)
{
	skb->cb[0] = how;
	skb->cb[1] = interface;
	return bpf_redirect_peer(uplink, 0);
}
