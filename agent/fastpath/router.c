/* The programs of one router: on its ports, its VXLAN devices and both ends of its uplink to the host. */

#include "cache.h"

#define PAUSE (10ull * LIFETIME)

struct uplink {
	__u32 in_host, in_router; /* interface indexes of its ends */
	__u64 paused_until;       /* no new connection is cached before this time */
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

/* Forward a packet that cross_uplink() has sent across the uplink. Drop all other packets. */
static __always_inline long relay(struct __sk_buff *skb, const struct uplink *inbound)
{
	struct traffic *counted = only_entry(&traffic);
	__u32 how = skb->cb[0], interface = skb->cb[1];

	if ((how != QUEUED && how != DIRECT && how != RECEIVED) || !counted)
		return TC_ACT_SHOT;
	skb->cb[0] = 0;
	if (!inbound) {
		counted->tx_packets++;
		counted->tx_bytes += skb->len - TUNNEL_SIZE;
		return bpf_redirect(interface, 0);
	}
	counted->rx_packets++;
	counted->rx_bytes += skb->len - ETH_HLEN;
	if (how != RECEIVED)
		return deliver(skb, interface, how == DIRECT);
	skb->mark = 0; /* as the VXLAN device would */
	return bpf_redirect(interface, BPF_F_INGRESS);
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

static __always_inline long encapsulate(struct __sk_buff *skb, struct packet *packet,
					union tunnel *tunnel, __u16 id)
{
	const __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 |
			    BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH |
			    BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN);
	__u32 length = skb->len - ETH_HLEN + OVERHEAD;
	const __u32 *ip = &tunnel->words[4];

	if (bpf_skb_adjust_room(skb, OVERHEAD, BPF_ADJ_ROOM_MAC, flags))
		return ORDINARY;
	/* RFC 6040 */
	tunnel->ip.tos = (tunnel->ip.tos & ~ECN_MASK) |
			 (packet->ecn == ECN_CE ? ECN_ECT0 : packet->ecn);
	tunnel->ip.tot_len = bpf_htons(length);
	tunnel->ip.id = id;
	tunnel->ip.check = 0;
	tunnel->ip.check = ~fold((__u64)ip[0] + ip[1] + ip[2] + ip[3] + ip[4]);
	tunnel->udp.len = bpf_htons(length - sizeof(tunnel->ip));
	tunnel->udp.check = 0; /* RFC 7348; a program cannot have it computed for each segment */
	return bpf_skb_store_bytes(skb, 0, &tunnel->eth, TUNNEL_SIZE, 0) ? TC_ACT_SHOT : TC_ACT_OK;
}

/* Assign a slot to the connection of a packet from a port. The caller holds the slot's lock. */
static __always_inline void begin_period(struct slot *slot, const struct packet *packet,
					 __u32 generation, __u64 now, __u32 random)
{
	slot->generation = generation;
	slot->until = now + LIFETIME;
	slot->ticket = 2 + 2 * ((random >> 16) % (CACHED / 2 - 1));
	slot->near.flow = packet->flow;
	slot->far.flow.place = 0;
	slot->near.size = slot->far.size = 0;
	slot->answered = slot->closing = slot->near.forwards = slot->far.settled = false;
}

static __always_inline long from_port(struct __sk_buff *skb, struct uplink *link)
{
	const struct state *current = only_entry(&state);
	__u32 generation, random, device, ticket = 0;
	bool is_far, forwards, live, ours, settled, lowers_ttl;
	struct slot *slot, *other;
	struct side *from, *to;
	struct flight *flight;
	struct packet packet;
	union tunnel tunnel;
	struct flow target;
	union frame frame;
	__u64 hash, now;
	long verdict;

	skb->tc_index = 0; /* a container could have set it */
	if (!current || skb->pkt_type != PACKET_HOST || skb->vlan_present ||
	    !parse(skb, ETH_HLEN, skb->protocol, false, &packet))
		return ORDINARY;
	packet.flow.router = link->in_host;
	packet.flow.port = skb->ifindex;
	hash = hash_of(&packet.flow);
	slot = slot_at(slot_number(hash));
	if (!slot)
		return ORDINARY;
	/* If two ports have begun a period at the same moment, each uses the other one's slot. */
	other = slot_of_far(hash);
	if (other && (packet.control || other->closing) && same_flow(&other->far.flow, &packet.flow))
		follow_flags(other, &packet);
	if ((packet.control || slot->closing) && same_flow(&slot->near.flow, &packet.flow))
		follow_flags(slot, &packet);
	if (packet.ending && !packet.opening)
		goto ordinary;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();
	random = bpf_get_prandom_u32();
	forwards = !skb->sk;
	is_far = other && is_current(other, generation, now) &&
		 same_flow(&other->far.flow, &packet.flow);
	if (is_far)
		slot = other;
	from = is_far ? &slot->far : &slot->near;
	to = is_far ? &slot->near : &slot->far;

	bpf_spin_lock(&slot->lock);
	live = is_current(slot, generation, now);
	ours = live && same_flow(&from->flow, &packet.flow);
	if (!ours && !is_far && !packet.closing && !(live && is_in_use(slot)) &&
	    now >= link->paused_until) {
		begin_period(slot, &packet, generation, now, random);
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
	if (!ours || !packet.simple || !is_in_use(slot) || packet.size > to->size ||
	    !survives(slot, &packet)) {
		bpf_spin_unlock(&slot->lock);
		if (ours && !is_far && (flight = only_entry(&in_flight)))
			*flight = (struct flight){ slot_number(hash), packet.ttl };
		goto ordinary;
	}
	target = to->flow;
	lowers_ttl = slot->lowers_ttl;
	if (target.router) {
		frame = to->frame;
		settled = to->settled;
		bpf_spin_unlock(&slot->lock);
		if (bpf_skb_store_bytes(skb, 0, &frame.eth, ETH_HLEN, 0) ||
		    forward(skb, ETH_HLEN, &packet.flow, &target, lowers_ttl))
			return TC_ACT_SHOT;
		/* Another CPU may still have a packet queued, and only TCP restores the order. */
		return deliver(skb, target.port,
			       settled && target.protocol == IPPROTO_TCP &&
				       kernel_abilities() & DIRECT_FROM_PORT);
	}
	device = slot->device;
	tunnel = slot->tunnel;
	bpf_spin_unlock(&slot->lock);
	verdict = encapsulate(skb, &packet, &tunnel, random);
	if (verdict != TC_ACT_OK)
		return verdict;
	if (forward(skb, TUNNEL_SIZE, &packet.flow, &target, lowers_ttl))
		return TC_ACT_SHOT;
	return cross_uplink(skb, link->in_router, device, QUEUED);

ordinary:
	skb->tc_index = ticket;
	track(link, &packet, false);
	return ORDINARY;
}

/* Ingress of the ports, and of the uplink's end in the router. */
SEC("tc")
int into_router(struct __sk_buff *skb)
{
	struct uplink *link = only_entry(&uplink);

	if (!link)
		return ORDINARY;
	return skb->ifindex == link->in_router ? relay(skb, link) : from_port(skb, link);
}

/* Ingress of the uplink's end in the host. */
SEC("tc")
int into_host(struct __sk_buff *skb)
{
	return relay(skb, NULL);
}

/* Egress of the VXLAN devices: the router has accepted a packet. If it has no data, and the host has
 * accepted both directions of its connection, it skips the device and the host's IP stack. Packets
 * with data do not, because they would wait in the uplink's queue and could be overtaken. */
SEC("tc")
int to_tunnel(struct __sk_buff *skb)
{
	const struct flight *flight = only_entry(&in_flight);
	const struct state *current = only_entry(&state);
	const struct uplink *link = only_entry(&uplink);
	__u32 generation, device, ticket = skb->tc_index;
	struct packet packet;
	union tunnel tunnel;
	struct slot *slot;
	long verdict;
	__u64 now;

	if (!ticket || !flight || !current || !link)
		return ORDINARY;
	slot = slot_at(flight->number);
	if (!slot || !slot->near.size || !parse(skb, ETH_HLEN, skb->protocol, true, &packet) ||
	    !packet.bare)
		return ORDINARY;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();

	bpf_spin_lock(&slot->lock);
	packet.flow.router = 0;
	packet.flow.node = slot->far.flow.node;
	if (slot->ticket != ticket || slot->near.flow.router != link->in_host ||
	    !is_current(slot, generation, now) || !slot->near.size || !packet.flow.node ||
	    !same_flow(&slot->far.flow, &packet.flow)) {
		bpf_spin_unlock(&slot->lock);
		return ORDINARY;
	}
	accept(&slot->far, &packet);
	device = slot->device;
	tunnel = slot->tunnel;
	bpf_spin_unlock(&slot->lock);

	verdict = encapsulate(skb, &packet, &tunnel, bpf_get_prandom_u32());
	if (verdict != TC_ACT_OK)
		return verdict;
	skb->tc_index = CACHED;
	skb->cb[0] = QUEUED;
	skb->cb[1] = device;
	return bpf_redirect(link->in_router, 0); /* bpf_redirect_peer works only at ingress */
}

/* Egress of the ports: the ordinary path has accepted a packet. */
SEC("tc")
int to_port(struct __sk_buff *skb)
{
	__u32 ticket = skb->tc_index;
	struct uplink *link;
	union frame frame = {};
	struct packet packet;
	struct slot *slot;

	skb->tc_index = 0;
	if (ticket == CACHED)
		return ORDINARY;
	link = only_entry(&uplink);
	if (!link || load(skb, 0, &frame.eth, ETH_HLEN) || frame.eth.h_dest[0] & 1 ||
	    !parse(skb, ETH_HLEN, frame.eth.h_proto, true, &packet))
		return ORDINARY;
	packet.flow.router = link->in_host;
	packet.flow.port = skb->ifindex;
	track(link, &packet, true);
	if (!ticket)
		return ORDINARY;
	if (!(ticket & FROM_FAR)) {
		reach_far_side(skb, ticket, link->in_host, &packet, &frame, NULL);
		return ORDINARY;
	}
	slot = slot_at(slot_number(hash_of(&packet.flow)));
	if (!slot)
		return ORDINARY;

	bpf_spin_lock(&slot->lock);
	if (slot->ticket + FROM_FAR == ticket && slot->answered &&
	    same_flow(&slot->near.flow, &packet.flow)) {
		slot->queued -= packet.payload;
		slot->near.frame = frame;
		slot->vxlan = skb->ingress_ifindex;
		accept(&slot->near, &packet);
	}
	bpf_spin_unlock(&slot->lock);
	return ORDINARY;
}
