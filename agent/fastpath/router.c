/* The programs of one router: on the ports of its containers, and on both ends of its uplink to the host. */

#include "cache.h"

struct uplink {
	__u32 in_host, in_router; /* interface indexes of its ends */
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct uplink);
} uplink SEC(".maps");

/* What the counters of the router's VXLAN devices miss. Like them, it counts the inner IP packets. */
struct traffic {
	__u64 rx_packets, tx_packets, rx_bytes, tx_bytes;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct traffic);
} traffic SEC(".maps");

/* Send on a packet that has crossed the uplink, and drop all others. */
static __always_inline long relay(struct __sk_buff *skb, const struct uplink *inbound)
{
	struct traffic *counted = only_entry(&traffic);
	__u32 how = skb->cb[0], interface = skb->cb[1];

	if ((how != QUEUED && how != DIRECT) || !counted)
		return TC_ACT_SHOT;
	skb->cb[0] = 0;
	if (!inbound) {
		counted->tx_packets++;
		counted->tx_bytes += skb->len - TUNNEL_SIZE;
		return bpf_redirect(interface, 0);
	}
	counted->rx_packets++;
	counted->rx_bytes += skb->len - ETH_HLEN;
	if (how == DIRECT) {
		skb->mark = skb->priority = 0; /* as a veth would */
		return bpf_redirect_peer(interface, 0);
	}
	skb->tc_index = CACHED;
	return bpf_redirect(interface, 0);
}

/* Note what the agent must tell connection tracking; see tracking.py. */
static __always_inline void track(const struct packet *packet, bool inbound, __u32 router, __u32 port)
{
	struct reset key = { .ends = packet->ends, .peer = packet->remote, .router = router, .port = port };
	bool data = packet->payload && !packet->control;
	struct waiting *found, first = {};
	__u8 why = WAS_RESET;

	if (packet->ends.protocol != IPPROTO_TCP)
		return;
	found = bpf_map_lookup_elem(&waiting, &key);
	first.since = data ? bpf_ktime_get_coarse_ns() : 0;
	first.sequence = packet->sequence;
	first.inbound = inbound;
	if (found && found->inbound == inbound && !packet->control) {
		why = UNANSWERED;
		if (data && first.sequence != found->sequence)
			*found = first;
		else if (data && first.since > found->since + LIFETIME)
			bpf_map_update_elem(&resets, &key, &why, BPF_ANY);
		return;
	}
	if (data && found)
		*found = first;
	else if (data)
		bpf_map_update_elem(&waiting, &key, &first, BPF_ANY);
	else if (found)
		bpf_map_delete_elem(&waiting, &key);

	if (packet->reset)
		bpf_map_update_elem(&resets, &key, &why, BPF_ANY);
	else if (!packet->control && bpf_map_lookup_elem(&resets, &key))
		bpf_map_delete_elem(&resets, &key);
}

static __always_inline long encapsulate(struct __sk_buff *skb, struct packet *packet, union tunnel *tunnel, __u16 id)
{
	const __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
			    BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN);
	__u32 length = skb->len - ETH_HLEN + OVERHEAD;
	const __u32 *ip = &tunnel->words[4];

	if (bpf_skb_adjust_room(skb, OVERHEAD, BPF_ADJ_ROOM_MAC, flags))
		return ORDINARY;
	/* RFC 6040 */
	tunnel->ip.tos = (tunnel->ip.tos & ~ECN_MASK) | (packet->ecn == ECN_CE ? ECN_ECT0 : packet->ecn);
	tunnel->ip.tot_len = bpf_htons(length);
	tunnel->ip.id = id;
	tunnel->ip.check = 0;
	tunnel->ip.check = ~fold((__u64)ip[0] + ip[1] + ip[2] + ip[3] + ip[4]);
	tunnel->udp.len = bpf_htons(length - sizeof(tunnel->ip));
	tunnel->udp.check = 0; /* RFC 7348; a program cannot have it computed for each segment */
	return bpf_skb_store_bytes(skb, 0, &tunnel->eth, TUNNEL_SIZE, 0) ? TC_ACT_SHOT : TC_ACT_OK;
}

static __always_inline long from_container(struct __sk_buff *skb, const struct uplink *link)
{
	const struct state *current = only_entry(&state);
	__u32 generation, random, port = skb->ifindex, device = 0, ticket = 0;
	struct packet packet;
	union address remote;
	union tunnel tunnel;
	struct slot *slot;
	bool own, live, ours;
	long verdict;
	__u64 now;

	skb->tc_index = 0; /* a container could have set it */
	if (!current || skb->pkt_type != PACKET_HOST || skb->vlan_present ||
	    !parse(skb, ETH_HLEN, skb->protocol, false, &packet))
		return ORDINARY;
	slot = slot_of(&packet.ends);
	if (!slot)
		return ORDINARY;
	/* The connection must end in the container. Decapsulated packets stay marked as tunnelled, which would mislead
	 * a network card if the container forwarded them. */
	own = skb->sk;
	/* Most packets that begin or end a connection find nothing to end, and need no lock. */
	if (packet.control && slot->ends.rest != packet.ends.rest)
		goto ordinary;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();
	random = bpf_get_prandom_u32();

	bpf_spin_lock(&slot->lock);
	live = is_current(slot, generation, now);
	ours = live && slot->router == link->in_host && slot->port == port && same_ends(&slot->ends, &packet.ends) &&
	       same_address(&slot->peer, &packet.remote);
	if (packet.control || !own) {
		if (ours)
			slot->until = 0;
	} else if (ours && packet.simple && slot->in_size && packet.size <= slot->out_size) {
		slot->settled = true;
		device = slot->device;
		remote = slot->remote;
		tunnel = slot->tunnel;
	} else if (ours) {
		ticket = slot->ticket;
	} else if (!live || !slot->out_size) {
		slot->generation = generation;
		slot->until = now + LIFETIME;
		slot->ticket = ticket = 1 + (random >> 16) % (CACHED - 1);
		slot->router = link->in_host;
		slot->port = port;
		slot->ends = packet.ends;
		slot->peer = packet.remote;
		slot->out_size = slot->in_size = slot->queued = slot->label[0] = 0;
	}
	bpf_spin_unlock(&slot->lock);

	if (!device)
		goto ordinary;
	verdict = encapsulate(skb, &packet, &tunnel, random);
	if (verdict != TC_ACT_OK)
		return verdict;
	if (forward(skb, TUNNEL_SIZE, false, &packet, &remote))
		return TC_ACT_SHOT;
	return hand_over(skb, link->in_router, device, QUEUED);

ordinary:
	skb->tc_index = ticket;
	track(&packet, false, link->in_host, port);
	return ORDINARY;
}

/* Ingress of the ports, and of the uplink's end in the router. */
SEC("tc")
int into_router(struct __sk_buff *skb)
{
	const struct uplink *link = only_entry(&uplink);

	if (!link)
		return ORDINARY;
	return skb->ifindex == link->in_router ? relay(skb, link) : from_container(skb, link);
}

/* Ingress of the uplink's end in the host. */
SEC("tc")
int into_host(struct __sk_buff *skb)
{
	return relay(skb, NULL);
}

/* Egress of the ports: the ordinary path has accepted an inbound packet. */
SEC("tc")
int to_container(struct __sk_buff *skb)
{
	__u32 ticket = skb->tc_index, port = skb->ifindex;
	const struct uplink *link;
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
	track(&packet, true, link->in_host, port);
	slot = ticket ? slot_of(&packet.ends) : NULL;
	if (!slot)
		return ORDINARY;

	bpf_spin_lock(&slot->lock);
	if (slot->ticket == ticket && slot->label[0] && slot->router == link->in_host && slot->port == port &&
	    same_ends(&slot->ends, &packet.ends) && same_address(&slot->peer, &packet.remote)) {
		slot->queued -= packet.payload;
		slot->settled = false;
		slot->frame = frame;
		if (packet.size > slot->in_size)
			slot->in_size = packet.size;
	}
	bpf_spin_unlock(&slot->lock);
	return ORDINARY;
}
