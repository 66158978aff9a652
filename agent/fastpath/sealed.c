/* The programs of a sealed router: one whose packets reach other nodes only through its VXLAN
 * devices, and so through the host's IPsec policies and firewall.
 *
 * These programs cannot add or remove a tunnel's headers, and know no interface of the host. They
 * have their own "slots", "far_sides" and "in_flight", which the programs in host.c never see.
 */

#include "ports.h"

/* Ingress of the ports. */
SEC("tc")
int into_router(struct __sk_buff *skb)
{
	struct uplink *link = only_entry(&uplink);
	struct passage passage;
	struct packet packet;

	if (!link || !is_cached(skb, link, &packet, &passage, NULL))
		return ORDINARY;
	if (rewrite(skb, &packet, &passage))
		return TC_ACT_SHOT;
	if (passage.target.port != DEVICES)
		return pass_to_port(skb, &passage);
	skb->mark = 0; /* it would select the host's route and IPsec policy */
	return deliver(skb, passage.device, false);
}

/* Egress of the ports: the ordinary path has accepted a packet. */
SEC("tc")
int to_port(struct __sk_buff *skb)
{
	reach_port(skb, NULL);
	return ORDINARY;
}

/* Egress of the VXLAN devices: the router has accepted a packet. The host decides after us. */
SEC("tc")
int to_tunnel(struct __sk_buff *skb)
{
	__u32 ticket = skb->tc_index;
	const struct uplink *link;
	union frame frame = {};
	struct packet packet;

	skb->tc_index = 0; /* so that to_underlay never learns from this packet */
	if (!ticket || ticket == CACHED || ticket & FROM_FAR || skb->mark)
		return ORDINARY;
	link = only_entry(&uplink);
	if (link && parse_leaving(skb, link, DEVICES, &frame, &packet))
		reach_far_side(ticket, link->in_host, skb->ifindex, &packet, &frame, NULL,
			       NO_DEADLINE);
	return ORDINARY;
}

/* Ingress of the VXLAN devices: the host has decrypted, accepted and decapsulated a packet.
 *
 * A frame is addressed to the container's MAC, which the router's nftables ingress chain accepts
 * only after this program. So the label, which is the device and the Ethernet header here, takes
 * the place of a check of skb->pkt_type. Its source MAC also names the mesh's entry node. */
SEC("tc")
int from_tunnel(struct __sk_buff *skb)
{
	const struct state *current = only_entry(&state);
	const struct uplink *link = only_entry(&uplink);
	__u32 generation, ticket = 0, label[LABEL_WORDS] = { skb->ifindex };
	const __u8 *destination = (const __u8 *)&label[1];
	struct passage passage;
	struct packet packet;
	bool cached = false;
	struct slot *slot;
	__u64 now;

	skb->tc_index = 0;
	if (!current || !link || skb->vlan_present || load(skb, 0, &label[1], ETH_HLEN) ||
	    *destination & 1 || !parse(skb, ETH_HLEN, skb->protocol, false, &packet))
		return ORDINARY;
	packet.flow.router = link->in_host;
	packet.flow.port = DEVICES;
	slot = slot_of_far(hash_of(&packet.flow));
	if (!slot)
		return ORDINARY;
	generation = current->generation;
	now = bpf_ktime_get_coarse_ns();

	bpf_spin_lock(&slot->lock);
	if (is_current(slot, generation, now) && same_flow(&slot->far.flow, &packet.flow)) {
		follow_flags(slot, &packet);
		if (!keeps_label(slot, label) || !slot->until) {
			slot->until = 0;
		} else if (packet.simple && is_in_use(slot) && packet.size <= slot->near.size &&
			   survives(slot, &packet)) {
			passage.target = slot->near.flow;
			passage.frame = slot->near.frame;
			passage.settled = slot->near.settled;
			passage.lowers_ttl = slot->lowers_ttl;
			cached = true;
		} else if (!slot->closing) {
			slot->answered = true;
			ticket = slot->ticket + FROM_FAR;
		}
	}
	bpf_spin_unlock(&slot->lock);

	skb->tc_index = ticket;
	if (!cached)
		return ORDINARY;
	/* Before Linux 6.15, a packet that skips the port keeps its type. */
	if (rewrite(skb, &packet, &passage) || bpf_skb_change_type(skb, PACKET_HOST))
		return TC_ACT_SHOT;
	return pass_to_port(skb, &passage);
}
