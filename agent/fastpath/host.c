/* The programs on the interface that carries the tunnels. They pass on everything that is not a cached connection. */

#include "cache.h"

#define MAX_VNIS 4096
#define MAX_NODES 8192

/* The router of each VNI that may be cached. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_VNIS);
	__type(key, __u32);
	__type(value, __u32);
} routers SEC(".maps");

/* Bytes from each node that the counters of the nftables set "senders" miss. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_PERCPU_HASH);
	__uint(max_entries, MAX_NODES);
	__type(key, __be32);
	__type(value, __u64);
} received SEC(".maps");

/* Whether packets may skip the queue in front of a container; the agent knows what the kernel does then. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} direct SEC(".maps");

/* Parse a VXLAN packet with a unicast frame, from its outer IP header on. */
static __always_inline bool parse_tunnel(struct __sk_buff *skb, const struct state *current, bool inbound,
					 union tunnel *tunnel, struct packet *packet)
{
	if (skb->protocol != bpf_htons(ETH_P_IP) || skb->vlan_present || load(skb, ETH_HLEN, &tunnel->ip, OVERHEAD))
		return false;
	return tunnel->ip.protocol == IPPROTO_UDP && tunnel->udp.dest == bpf_htons(current->vxlan_port) &&
	       tunnel->ip.version == 4 && tunnel->ip.ihl == 5 && !(tunnel->ip.frag_off & bpf_htons(IP_FRAGMENT)) &&
	       bpf_ntohs(tunnel->ip.tot_len) == skb->len - ETH_HLEN && tunnel->flags == bpf_htonl(1 << 27) &&
	       !(tunnel->inner.h_dest[0] & 1) && parse(skb, TUNNEL_SIZE, tunnel->inner.h_proto, inbound, packet);
}

/* Egress: the ordinary path has accepted an outbound packet. */
SEC("tc")
int to_underlay(struct __sk_buff *skb)
{
	__u32 vni, router, ticket = skb->tc_index, device = skb->ifindex;
	const struct state *current;
	union tunnel tunnel = {};
	struct packet packet;
	struct slot *slot;
	const __u32 *found;

	if (!ticket || skb->ingress_ifindex) /* the host only forwards it */
		return ORDINARY;
	current = only_entry(&state);
	if (!current || !parse_tunnel(skb, current, false, &tunnel, &packet))
		return ORDINARY;
	vni = bpf_ntohl(tunnel.vni) >> 8;
	found = bpf_map_lookup_elem(&routers, &vni);
	slot = slot_of(&packet.ends);
	if (!found || !slot || bpf_skb_load_bytes(skb, 0, &tunnel.eth, ETH_HLEN))
		return ORDINARY;
	router = *found;

	bpf_spin_lock(&slot->lock);
	if (slot->ticket == ticket && slot->router == router && same_ends(&slot->ends, &packet.ends)) {
		skb->tc_index = 0; /* any other ticket may be for the programs of another release */
		if (!slot->out_size) {
			slot->device = device;
			slot->remote = packet.remote;
			slot->tunnel = tunnel;
		}
		if (packet.size > slot->out_size && same_address(&slot->remote, &packet.remote))
			slot->out_size = packet.size;
	}
	bpf_spin_unlock(&slot->lock);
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

static __always_inline long decapsulate(struct __sk_buff *skb, const struct packet *packet)
{
	__s32 room = OVERHEAD;

	/* Before Linux 6.3, only this sets the packet's protocol. It makes the outer header as long as one of IPv6. */
	if (packet->ends.version == 6) {
		if (bpf_skb_change_proto(skb, bpf_htons(ETH_P_IPV6), 0))
			return -1;
		room += sizeof(struct ipv6hdr) - sizeof(struct iphdr);
	}
	if (bpf_skb_adjust_room(skb, -room, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET))
		return -1;
	/* If the network card has verified only one checksum, it may have been the outer one. */
	bpf_csum_level(skb, BPF_CSUM_LEVEL_DEC);
	return 0;
}

SEC("tc")
int from_underlay(struct __sk_buff *skb)
{
	const struct state *current = only_entry(&state);
	__u32 generation, device = skb->ifindex, router = 0, port = 0, ticket = 0, how = QUEUED;
	union tunnel tunnel;
	struct packet packet;
	union address peer;
	union frame frame;
	const __u32 *may_skip;
	struct slot *slot;
	__u64 now;

	tunnel.words[LABEL_START + LABEL_WORDS - 1] = 0;
	if (!current || skb->pkt_type != PACKET_HOST || !parse_tunnel(skb, current, true, &tunnel, &packet))
		return ORDINARY;
	slot = slot_of(&packet.ends);
	if (!slot)
		return ORDINARY;
	/* Packets of other connections need no lock. */
	if (slot->ends.rest != packet.ends.rest) {
		skb->tc_index = 0;
		return ORDINARY;
	}
	/* The VXLAN device passes a congestion mark on to the inner packet. */
	packet.simple &= (tunnel.ip.tos & ECN_MASK) != ECN_CE;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();

	bpf_spin_lock(&slot->lock);
	if (is_current(slot, generation, now) && slot->out_size && slot->device == device &&
	    slot->tunnel.ip.daddr == tunnel.ip.saddr && slot->tunnel.ip.saddr == tunnel.ip.daddr &&
	    same_ends(&slot->ends, &packet.ends) && same_address(&slot->remote, &packet.remote)) {
		const __u32 *label = &tunnel.words[LABEL_START];
		__u32 difference = 0;

		if (!slot->label[0])
			__builtin_memcpy(slot->label, label, sizeof(slot->label));
#pragma unroll
		for (int i = 0; i < LABEL_WORDS; i++)
			difference |= slot->label[i] ^ label[i];
		if (packet.control || difference) {
			slot->until = 0;
		} else if (packet.simple && !slot->queued && packet.size <= slot->in_size) {
			router = slot->router;
			port = slot->port;
			peer = slot->peer;
			frame = slot->frame;
			how = slot->settled ? DIRECT : QUEUED;
		} else {
			slot->queued += packet.payload;
			ticket = slot->ticket;
		}
	}
	bpf_spin_unlock(&slot->lock);

	skb->tc_index = ticket;
	if (!router)
		return ORDINARY;
	may_skip = only_entry(&direct);
	if (!may_skip || !*may_skip)
		how = QUEUED;
	count(tunnel.ip.saddr, skb->len - ETH_HLEN);
	if (decapsulate(skb, &packet) || bpf_skb_store_bytes(skb, 0, &frame.eth, ETH_HLEN, 0) ||
	    forward(skb, ETH_HLEN, true, &packet, &peer))
		return TC_ACT_SHOT;
	return hand_over(skb, router, port, how);
}
