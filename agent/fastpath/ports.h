/* What a router's programs do on its ports. router.c and sealed.c add the way to other nodes. */

#pragma once

#include "handshakes.h"

#define PAUSE (10ull * LIFETIME)

struct uplink {
	__u32 in_host, in_router; /* interface indexes of its ends */
	__u64 paused_until;       /* no new connection is cached before this time */
	__u32 first_port, ports;  /* the UDP source ports of the VXLAN devices */
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct uplink);
} uplink SEC(".maps");

/* Counters for the traffic that bypasses the router's VXLAN devices. Like their counters, these
 * measure the inner IP packets. */
struct traffic {
	__u64 rx_packets, tx_packets, rx_bytes, tx_bytes;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct traffic);
} traffic SEC(".maps");

/* Send a cached packet through a port. With "direct", it skips the peer's receive queue. */
static __always_inline long deliver(struct __sk_buff *skb, __u32 port, bool direct)
{
	if (direct) {
		skb->mark = skb->priority = 0; /* as a veth would */
		return bpf_redirect_peer(port, 0);
	}
	skb->tc_index = CACHED;
	return bpf_redirect(port, 0);
}

/* Record a dead connection for the agent. If the map is full, pause the fast path, so that
 * conntrack sees whole connections and verifies resets itself. Otherwise its table would fill with
 * dead connections. */
static __always_inline void note_end(struct uplink *link, const struct flow *flow, __u8 why)
{
	if (bpf_map_update_elem(&resets, flow, &why, BPF_ANY))
		link->paused_until = bpf_ktime_get_coarse_ns() + PAUSE;
}

/* Detect TCP resets and unanswered data, which the agent applies to conntrack. See tracking.py. */
static __always_inline void track(struct uplink *link, const struct packet *packet, bool inbound)
{
	const struct flow *key = &packet->flow;
	bool data = packet->payload && !packet->control;
	struct waiting *found, first = {};

	if (key->protocol != IPPROTO_TCP || (packet->control && !packet->opening && !packet->reset))
		return;
	found = bpf_map_lookup_elem(&waiting, key);
	first.since = data ? bpf_ktime_get_coarse_ns() : 0;
	first.sequence = packet->sequence;
	first.inbound = inbound;
	if (found && found->inbound == inbound && !packet->control) {
		if (data && first.sequence != found->sequence)
			*found = first;
		else if (data && first.since > found->since + LIFETIME)
			note_end(link, key, UNANSWERED);
		return;
	}
	if (data && found)
		*found = first;
	else if (data)
		bpf_map_update_elem(&waiting, key, &first, BPF_ANY);
	else if (found)
		bpf_map_delete_elem(&waiting, key);

	if (packet->reset)
		note_end(link, key, WAS_RESET);
	else if (!packet->control && bpf_map_lookup_elem(&resets, key))
		bpf_map_delete_elem(&resets, key);
}

/* Assign a slot to the connection of a packet from a port. The caller holds the slot's lock. */
static __always_inline void begin_period(struct slot *slot, const struct packet *packet,
					 __u32 generation, __u64 now, __u32 random)
{
	slot->generation = generation;
	slot->until = now + LIFETIME;
	slot->ticket = 2 + 2 * ((random >> 16) % (CACHED / 2 - 1));
	slot->in_handshake = packet->syn;
	slot->near.flow = packet->flow;
	slot->far.flow.place = 0;
	slot->near.size = slot->far.size = 0;
	slot->answered = slot->closing = slot->near.forwards = slot->far.settled = false;
}

/* Parse a unicast frame that leaves the router at a port, or at DEVICES. */
static __always_inline bool parse_leaving(struct __sk_buff *skb, const struct uplink *link,
					  __u32 port, union frame *frame, struct packet *packet)
{
	packet->flow.router = link->in_host;
	packet->flow.port = port;
	return !load(skb, 0, &frame->eth, ETH_HLEN) && !(frame->eth.h_dest[0] & 1) &&
	       parse(skb, ETH_HLEN, frame->eth.h_proto, true, packet);
}

/* What a cached packet needs from its slot, copied so that the lock can be released. */
struct passage {
	struct flow target;
	union frame frame;
	__u32 device, random;
	bool settled, lowers_ttl;
};

/* Return whether a packet from a port is cached, and fill in "passage", and "tunnel" if it leaves
 * through one. Otherwise it may get a ticket for the ordinary path. */
static __always_inline bool is_cached(struct __sk_buff *skb, struct uplink *link,
				      struct packet *packet, struct passage *passage,
				      union tunnel *tunnel)
{
	const struct state *current = only_entry(&state);
	__u32 generation, ticket = 0;
	bool is_far, forwards, live, ours;
	struct slot *slot, *other;
	struct side *from, *to;
	struct flight *flight;
	__u64 hash, now;

	skb->tc_index = 0; /* a container could have set it */
	if (!current || skb->pkt_type != PACKET_HOST || skb->vlan_present ||
	    !parse(skb, ETH_HLEN, skb->protocol, false, packet))
		return false;
	packet->flow.router = link->in_host;
	packet->flow.port = skb->ifindex;
	hash = hash_of(&packet->flow);
	slot = slot_at(slot_number(hash));
	if (!slot)
		return false;
	/* If two ports have begun a period at the same moment, each uses the other one's slot. */
	other = slot_of_far(hash);
	if (other && (packet->control || other->closing) &&
	    same_flow(&other->far.flow, &packet->flow))
		follow_flags(other, packet);
	if ((packet->control || slot->closing) && same_flow(&slot->near.flow, &packet->flow))
		follow_flags(slot, packet);
	if (packet->ending && !packet->opening)
		goto ordinary;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();
	passage->random = bpf_get_prandom_u32();
	forwards = !skb->sk;
	is_far = other && is_current(other, generation, now) &&
		 same_flow(&other->far.flow, &packet->flow);
	if (is_far)
		slot = other;
	from = is_far ? &slot->far : &slot->near;
	to = is_far ? &slot->near : &slot->far;

	bpf_spin_lock(&slot->lock);
	live = is_current(slot, generation, now);
	ours = live && same_flow(&from->flow, &packet->flow);
	if (!ours && !is_far && !packet->closing && !(live && is_in_use(slot)) &&
	    now >= link->paused_until) {
		begin_period(slot, packet, generation, now, passage->random);
		ours = true;
	}
	if (slot->closing && slot->far.flow.router) /* only a tunnel could still be skipped */
		ours = false;
	if (ours) {
		slot->answered |= is_far;
		from->settled = true;
		from->forwards |= forwards;
		ticket = slot->ticket + (is_far ? FROM_FAR : 0);
	}
	if (!ours || !packet->simple || !is_in_use(slot) || packet->size > to->size ||
	    !survives(slot, packet)) {
		bpf_spin_unlock(&slot->lock);
		if (ours && !is_far && (flight = only_entry(&in_flight)))
			*flight = (struct flight){ slot_number(hash), packet->ttl, 0 };
		goto ordinary;
	}
	passage->target = to->flow;
	passage->lowers_ttl = slot->lowers_ttl;
	passage->device = slot->device;
	if (to->flow.router || !tunnel) {
		passage->frame = to->frame;
		passage->settled = to->settled;
	} else {
		*tunnel = slot->tunnel;
	}
	bpf_spin_unlock(&slot->lock);
	return true;

ordinary:
	skb->tc_index = ticket;
	track(link, packet, false);
	return false;
}

/* Give a cached packet the Ethernet header, addresses and TTL that the router would. */
static __always_inline long rewrite(struct __sk_buff *skb, const struct packet *packet,
				    const struct passage *passage)
{
	return bpf_skb_store_bytes(skb, 0, &passage->frame.eth, ETH_HLEN, 0) ||
	       forward(skb, ETH_HLEN, &packet->flow, &passage->target, passage->lowers_ttl);
}

/* Deliver a rewritten packet to its port. */
static __always_inline long pass_to_port(struct __sk_buff *skb, const struct passage *passage)
{
	/* Another CPU may still have a packet queued, and only TCP restores the order. */
	bool direct = passage->settled && passage->target.protocol == IPPROTO_TCP &&
		      kernel_abilities() & DIRECT_FROM_PORT;

	return deliver(skb, passage->target.port, direct);
}

/* Learn from a packet that the ordinary path sends through a port. If it is the answer from another
 * node that completes a handshake, and has passed the host, describe it in "arrival". */
static __always_inline void reach_port(struct __sk_buff *skb, struct arrival *arrival)
{
	__u32 ticket = skb->tc_index;
	struct uplink *link;
	union frame frame = {};
	struct packet packet;
	struct slot *slot;

	skb->tc_index = 0;
	if (ticket == CACHED)
		return;
	link = only_entry(&uplink);
	if (!link || !parse_leaving(skb, link, skb->ifindex, &frame, &packet))
		return;
	track(link, &packet, true);
	if (!ticket)
		return;
	if (!(ticket & FROM_FAR)) {
		reach_far_side(ticket, link->in_host, skb->ifindex, &packet, &frame, NULL,
			       NO_DEADLINE);
		return;
	}
	slot = slot_at(slot_number(hash_of(&packet.flow)));
	if (!slot)
		return;

	bpf_spin_lock(&slot->lock);
	if (slot->ticket + FROM_FAR == ticket && slot->answered &&
	    same_flow(&slot->near.flow, &packet.flow)) {
		slot->queued -= packet.payload;
		slot->near.frame = frame;
		slot->vxlan = skb->ingress_ifindex;
		accept(&slot->near, &packet);
		if (arrival && slot->in_handshake && !slot->far.flow.router)
			describe_arrival(slot, arrival);
		slot->in_handshake = false;
	}
	bpf_spin_unlock(&slot->lock);
}
