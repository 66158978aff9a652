/* BPF programs for the underlay interface. Packets that do not belong to a cached connection pass
 * through unchanged. */

#include "handshakes.h"

#define MAX_VNIS 4096
#define MAX_NODES 8192

/* BPF_F_ADJ_ROOM_*, which older headers lack. */
#define DECAP_L3_IPV6 (1 << 8)
#define DECAP_L4_UDP (1 << 10)

/* Maps each VNI that may use the fast path to its router. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_VNIS);
	__type(key, __u32);
	__type(value, __u32);
} routers SEC(".maps");

/* Bytes received from each node on the fast path, which bypasses the counters of the nftables set
 * "senders". */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_PERCPU_HASH);
	__uint(max_entries, MAX_NODES);
	__type(key, __be32);
	__type(value, __u64);
} received SEC(".maps");

/* Parse a VXLAN packet with a unicast frame, from its outer IP header on. */
static __always_inline bool parse_tunnel(struct __sk_buff *skb, const struct state *current,
					 bool leaving, union tunnel *tunnel, struct packet *packet)
{
	if (skb->protocol != bpf_htons(ETH_P_IP) || skb->vlan_present ||
	    load(skb, ETH_HLEN, &tunnel->ip, OVERHEAD))
		return false;
	packet->flow.router = 0;
	packet->flow.node = leaving ? tunnel->ip.daddr : tunnel->ip.saddr;
	/* ESP on the same port never has these flags. */
	return tunnel->ip.protocol == IPPROTO_UDP &&
	       tunnel->udp.dest == bpf_htons(current->vxlan_port) &&
	       tunnel->ip.version == 4 && tunnel->ip.ihl == 5 &&
	       !(tunnel->ip.frag_off & bpf_htons(IP_FRAGMENT)) &&
	       bpf_ntohs(tunnel->ip.tot_len) == skb->len - ETH_HLEN &&
	       tunnel->flags == bpf_htonl(1 << 27) &&
	       !(tunnel->inner.h_dest[0] & 1) &&
	       parse(skb, TUNNEL_SIZE, tunnel->inner.h_proto, leaving, packet);
}

/* Egress: the ordinary path has accepted an outbound packet. */
SEC("tc")
int to_underlay(struct __sk_buff *skb)
{
	__u32 vni, ticket = skb->tc_index;
	const struct state *current;
	union tunnel tunnel = {};
	struct packet packet;
	const __u32 *router;
	struct slot *slot;

	if (!ticket || skb->ingress_ifindex) /* the host only forwards it */
		return ORDINARY;
	current = only_entry(&state);
	if (!current || !parse_tunnel(skb, current, true, &tunnel, &packet))
		return ORDINARY;
	vni = bpf_ntohl(tunnel.vni) >> 8;
	router = bpf_map_lookup_elem(&routers, &vni);
	if (!router || bpf_skb_load_bytes(skb, 0, &tunnel.eth, ETH_HLEN))
		return ORDINARY;
	slot = reach_far_side(ticket, *router, skb->ifindex, &packet, NULL, &tunnel, NO_DEADLINE);
	if (!slot)
		return ORDINARY; /* the ticket may be for the programs of another release */
	skb->tc_index = 0;
	if (packet.syn)
		note_departure(slot, ticket, skb->ifindex, &tunnel);
	return ORDINARY;
}

static __always_inline void count(__be32 node, __u64 bytes)
{
	__u64 *counted = bpf_map_lookup_elem(&received, &node);

	if (counted)
		*counted += bytes;
	else
		bpf_map_update_elem(&received, &node, &bytes, BPF_NOEXIST);
}

static __always_inline long decapsulate(struct __sk_buff *skb, bool ipv6, bool clear_state)
{
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET;
	__s32 room = OVERHEAD;

	if (clear_state) {
		flags |= DECAP_L4_UDP | (ipv6 ? DECAP_L3_IPV6 : 0);
	} else if (ipv6) {
		/* Before Linux 6.3, this is the only way to set the packet's protocol. It also
		 * grows the outer header to the size of an IPv6 header. */
		if (bpf_skb_change_proto(skb, bpf_htons(ETH_P_IPV6), 0))
			return TC_ACT_SHOT;
		room += sizeof(struct ipv6hdr) - sizeof(struct iphdr);
	}
	if (bpf_skb_adjust_room(skb, -room, BPF_ADJ_ROOM_MAC, flags))
		return room == OVERHEAD ? ORDINARY : TC_ACT_SHOT;
	/* If the network card has verified only one checksum, it may have been the outer one. */
	bpf_csum_level(skb, BPF_CSUM_LEVEL_DEC);
	return TC_ACT_OK;
}

/* Let a packet of a handshake skip the host, if that has just accepted one with the same headers.
 * "ticket" is 0 if its connection has no slot yet. */
static __always_inline bool borrow_entry(const union tunnel *tunnel, __u32 generation, __u32 device,
					 __u64 now, struct slot *slot, __u32 ticket,
					 struct flow *target)
{
	__u64 until = find_arrival(tunnel, generation, device, target);

	if (now >= until)
		return false;
	if (slot && ticket) {
		bpf_spin_lock(&slot->lock);
		if (slot->ticket + FROM_FAR == ticket) {
			slot->in_handshake = false; /* so that this packet renews nothing */
			if (until < slot->until)
				slot->until = until;
		}
		bpf_spin_unlock(&slot->lock);
	}
	return true;
}

/* Ingress: decapsulate a packet whose fate on the host is known, and give others a ticket. */
SEC("tc")
int from_underlay(struct __sk_buff *skb)
{
	const struct state *current = only_entry(&state);
	__u32 generation, device = skb->ifindex, able, ticket = 0, how = 0;
	bool forwardable, may_borrow, forwards = false, lowers_ttl = false;
	union tunnel tunnel;
	struct packet packet;
	struct flow target;
	union frame frame = {};
	struct slot *slot;
	long verdict;
	__u64 now;

	/* Otherwise clang splits them into more variables than the stack can hold. */
	asm volatile("" : : "r"(&target), "r"(&packet) : "memory");
	tunnel.words[LABEL_START + LABEL_WORDS - 1] = 0;
	if (!current || skb->pkt_type != PACKET_HOST ||
	    !parse_tunnel(skb, current, false, &tunnel, &packet))
		return ORDINARY;
	skb->tc_index = 0;
	slot = slot_of_far(hash_of(&packet.flow));
	if (!slot && !packet.syn)
		return ORDINARY;
	able = kernel_abilities();
	/* Merged segments that stay marked as tunnelled could not be split again. */
	forwardable = able & CLEARS_TUNNEL_STATE || !skb->gso_size;
	/* The VXLAN device passes a congestion mark on to the inner packet. */
	if ((tunnel.ip.tos & ECN_MASK) == ECN_CE)
		packet.simple = packet.bare = packet.syn = false;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();
	may_borrow = packet.syn;
	if (!slot)
		goto decided;

	bpf_spin_lock(&slot->lock);
	if (is_current(slot, generation, now) && same_flow(&slot->far.flow, &packet.flow) &&
	    slot->device == device && slot->tunnel.ip.saddr == tunnel.ip.daddr) {
		forwards = slot->near.forwards;
		follow_flags(slot, &packet);
		if (!keeps_label(slot, &tunnel.words[LABEL_START]) || !slot->until) {
			slot->until = 0;
		} else if (slot->closing && packet.bare && !slot->queued && slot->near.size &&
			   slot->far.size) {
			target = slot->near.flow;
			target.port = slot->vxlan;
			how = RECEIVED;
		} else if (packet.simple && !slot->queued && is_in_use(slot) &&
			   packet.size <= slot->near.size && (forwardable || !forwards) &&
			   survives(slot, &packet)) {
			target = slot->near.flow;
			lowers_ttl = slot->lowers_ttl;
			frame = slot->near.frame;
			how = slot->near.settled && able & DIRECT_FROM_UNDERLAY ? DIRECT : QUEUED;
		} else {
			slot->answered = true;
			slot->queued += packet.payload;
			ticket = slot->ticket + FROM_FAR;
			may_borrow |= slot->in_handshake && packet.bare && !slot->queued;
		}
	}
	bpf_spin_unlock(&slot->lock);

decided:
	skb->tc_index = ticket;
	if (!how) {
		if (!may_borrow ||
		    !borrow_entry(&tunnel, generation, device, now, slot, ticket, &target))
			return ORDINARY;
		how = RECEIVED;
	}
	verdict = decapsulate(skb, packet.flow.version == 6,
			      forwards && able & CLEARS_TUNNEL_STATE);
	if (verdict != TC_ACT_OK)
		return verdict;
	count(tunnel.ip.saddr, bpf_ntohs(tunnel.ip.tot_len));
	if (how == RECEIVED) {
		if (bpf_skb_store_bytes(skb, 0, &tunnel.inner, ETH_HLEN, 0))
			return TC_ACT_SHOT;
	} else if (bpf_skb_store_bytes(skb, 0, &frame.eth, ETH_HLEN, 0) ||
		   forward(skb, ETH_HLEN, &packet.flow, &target, lowers_ttl)) {
		return TC_ACT_SHOT;
	}
	return cross_uplink(skb, target.router, target.port, how);
}
