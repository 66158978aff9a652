/* The programs of a router whose cached packets skip the tunnel: on its ports, its VXLAN devices and
 * both ends of its uplink to the host. */

#include "ports.h"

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

static __always_inline long from_port(struct __sk_buff *skb, struct uplink *link)
{
	struct passage passage;
	struct packet packet;
	union tunnel tunnel;
	long verdict;

	if (!is_cached(skb, link, &packet, &passage, &tunnel))
		return ORDINARY;
	if (passage.target.router)
		return rewrite(skb, &packet, &passage) ? TC_ACT_SHOT : pass_to_port(skb, &passage);
	verdict = encapsulate(skb, &packet, &tunnel, passage.random);
	if (verdict != TC_ACT_OK)
		return verdict;
	if (forward(skb, TUNNEL_SIZE, &packet.flow, &passage.target, passage.lowers_ttl))
		return TC_ACT_SHOT;
	return cross_uplink(skb, link->in_router, passage.device, QUEUED);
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

/* Find the headers for an ACK or FIN, if the host has accepted both directions of its connection. */
static __always_inline bool use_own_entry(struct slot *slot, __u32 ticket, __u32 generation,
					  __u32 router, struct packet *packet, struct departure *way)
{
	__u64 now = bpf_ktime_get_coarse_ns();
	bool found;

	bpf_spin_lock(&slot->lock);
	packet->flow.node = slot->far.flow.node;
	found = slot->ticket == ticket && slot->near.flow.router == router &&
		is_current(slot, generation, now) && slot->near.size && packet->flow.node &&
		same_flow(&slot->far.flow, &packet->flow);
	if (found) {
		accept(&slot->far, packet);
		way->device = slot->device;
		way->tunnel = slot->tunnel;
	}
	bpf_spin_unlock(&slot->lock);
	return found;
}

/* Find the headers for a SYN, if the host has just sent one for the same container. */
static __always_inline bool borrow_entry(struct __sk_buff *skb, __u32 ticket, __u32 generation,
					 const struct uplink *link, struct packet *packet,
					 struct departure *way)
{
	__u32 hash;

	if (!find_departure(skb, generation, link->in_host, way))
		return false;
	/* Spread connections as udp_flow_src_port() does. Recent kernels use one more port. */
	hash = bpf_get_hash_recalc(skb);
	hash ^= hash << 16;
	way->tunnel.udp.source = bpf_htons(link->first_port + ((__u64)hash * link->ports >> 32));
	packet->flow.node = way->tunnel.ip.daddr;
	return reach_far_side(ticket, link->in_host, way->device, packet, NULL, &way->tunnel,
			      way->until);
}

/* Egress of the VXLAN devices: the router has accepted a packet. If it has no data, and the host's
 * decision is known, it skips the device and the host's IP stack. Packets with data do not, because
 * they would wait in the uplink's queue and could be overtaken. */
SEC("tc")
int to_tunnel(struct __sk_buff *skb)
{
	struct flight *flight = only_entry(&in_flight);
	const struct state *current = only_entry(&state);
	const struct uplink *link = only_entry(&uplink);
	__u32 ticket = skb->tc_index;
	struct departure way;
	struct packet packet;
	struct slot *slot;
	long verdict;

	if (!ticket || !flight || !current || !link)
		return ORDINARY;
	slot = slot_at(flight->number);
	if (!slot || !(slot->near.size || slot->in_handshake) ||
	    !parse(skb, ETH_HLEN, skb->protocol, true, &packet))
		return ORDINARY;
	packet.flow.router = 0;
	if (packet.syn) {
		flight->vxlan = skb->ifindex;
		if (!borrow_entry(skb, ticket, current->generation, link, &packet, &way))
			return ORDINARY;
	} else if (!packet.bare ||
		   !use_own_entry(slot, ticket, current->generation, link->in_host, &packet, &way)) {
		return ORDINARY;
	}

	verdict = encapsulate(skb, &packet, &way.tunnel, bpf_get_prandom_u32());
	if (verdict != TC_ACT_OK)
		return verdict;
	skb->tc_index = CACHED;
	skb->cb[0] = QUEUED;
	skb->cb[1] = way.device;
	return bpf_redirect(link->in_router, 0); /* bpf_redirect_peer works only at ingress */
}

/* Egress of the ports: the ordinary path has accepted a packet. */
SEC("tc")
int to_port(struct __sk_buff *skb)
{
	struct arrival arrival;

	arrival.until = 0;
	reach_port(skb, &arrival);
	if (arrival.until)
		note_arrival(&arrival);
	return ORDINARY;
}
