/* BPF programs that cache the host's verdicts on ESP, for one second and for each association.
 *
 * Without them, nftables passes each packet between the host's stack and the IPsec namespace
 * (agent/dataplane/plan/ipsec_rules.py). A packet that takes that path gets a ticket on one side of
 * the host. If it reaches the other side with its addresses unchanged, the firewall has accepted
 * it, and the following packets skip the host. These programs never see plain text. */

#include <stdbool.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/udp.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define ORDINARY TC_ACT_UNSPEC /* other filters and then the kernel get the packet */
#define MAX_VERDICTS 16384
#define LIFETIME 1000000000ull /* nanoseconds */
#define COPY 0x8000            /* added to the ticket of a packet that only renews a verdict */
#define SPI_PREFIX 0x80        /* the first byte of the SPIs of ESP in UDP */
#define IP_FRAGMENT 0x3fff
#define DSCP4 bpf_htons(0x00fc) /* in the first 16 bits of the IP header */
#define DSCP6 bpf_htons(0x0fc0)

struct settings {
	__u32 link;        /* the index of the host's end of the link to the namespace */
	__u32 header_size; /* of the underlay's link layer */
	__be16 port;       /* of the data path */
	__be16 socket_port;
};

/* IPv4 uses only the beginning. */
struct key {
	__be32 spi;
	__be32 addresses[8];
};

#define KEY_SIZE4 12

struct verdict {
	__u64 until;
	__u64 renewal; /* inbound: when to ask the host again */
	/* Outbound: the largest packet that has passed, and what the host has made of a packet. */
	__u32 size, device, mark, priority;
	__u32 macs[3];
	__be16 dscp;
	__u8 ttl;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct settings);
} settings SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_VERDICTS);
	__uint(key_size, KEY_SIZE4);
	__uint(value_size, sizeof(struct verdict));
} verdicts4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_VERDICTS);
	__uint(key_size, sizeof(struct key));
	__uint(value_size, sizeof(struct verdict));
} verdicts6 SEC(".maps");

union transport {
	__be32 spi;
	struct {
		struct udphdr udp;
		__be32 spi_in_udp;
	};
};

struct packet {
	union {
		struct {
			struct iphdr ip;
			union transport after_ip;
		};
		struct {
			struct ipv6hdr ip6;
			union transport after_ip6;
		};
		__be16 first;
	};
	struct key key;
	bool in_udp;
};

static __always_inline void *verdicts(bool v6)
{
	return v6 ? (void *)&verdicts6 : (void *)&verdicts4;
}

static __always_inline __u32 ip_size(bool v6)
{
	return v6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

/* Return whether a whole ESP packet begins at "offset", in either format. */
static __always_inline bool parse(struct __sk_buff *skb, bool v6, __u32 offset, __be16 port,
				  struct packet *packet)
{
	const union transport *next = v6 ? &packet->after_ip6 : &packet->after_ip;
	const __be32 *addresses = v6 ? (__be32 *)&packet->ip6.saddr : &packet->ip.saddr;
	__u8 protocol;

	if (skb->vlan_present || bpf_skb_load_bytes(skb, offset, packet, ip_size(v6) + sizeof(*next)))
		return false;
	if (!v6 && (packet->ip.ihl != 5 || packet->ip.frag_off & bpf_htons(IP_FRAGMENT)))
		return false;
	protocol = v6 ? packet->ip6.nexthdr : packet->ip.protocol;
	packet->in_udp = protocol == IPPROTO_UDP;
	if (protocol == IPPROTO_ESP)
		packet->key.spi = next->spi;
	else if (packet->in_udp && next->udp.dest == port &&
		 *(const __u8 *)&next->spi_in_udp == SPI_PREFIX)
		packet->key.spi = next->spi_in_udp;
	else
		return false;
	__builtin_memcpy(packet->key.addresses, addresses, v6 ? 32 : 8);
	return true;
}

/* A packet that the host has translated no longer matches its ticket, and is not cached. */
static __always_inline __u32 ticket(const struct key *key, bool v6)
{
	__u32 hash = key->spi;

	for (int i = 0; i < (v6 ? 8 : 2); i++)
		hash = (hash ^ key->addresses[i]) * 0x9e3779b1;
	return hash >> 17 | 1;
}

static __always_inline int from_wire(struct __sk_buff *skb, bool v6, const struct settings *own)
{
	struct verdict *known;
	struct packet packet;
	__u64 now;

	if (skb->pkt_type != PACKET_HOST || !parse(skb, v6, own->header_size, own->port, &packet))
		return ORDINARY;
	if (skb->tc_index && skb->tc_index == (ticket(&packet.key, v6) | COPY))
		return ORDINARY;
	known = bpf_map_lookup_elem(verdicts(v6), &packet.key);
	now = bpf_ktime_get_coarse_ns();
	if (!known || now >= known->until) {
		skb->tc_index = ticket(&packet.key, v6);
		return ORDINARY;
	}
	if (now >= known->renewal) {
		/* The packet itself would be overtaken by those that follow it. */
		known->renewal = now + LIFETIME / 8;
		skb->tc_index = ticket(&packet.key, v6) | COPY;
		bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
	}
	skb->tc_index = 0;
	if (packet.in_udp) {
		struct udphdr *udp = v6 ? &packet.after_ip6.udp : &packet.after_ip.udp;

		udp->source = own->port; /* The kernel would announce each packet from another one. */
		udp->dest = own->socket_port;
		udp->check = 0;
		if (bpf_skb_store_bytes(skb, own->header_size + ip_size(v6), udp, sizeof(*udp), 0))
			return TC_ACT_SHOT;
	}
	return bpf_redirect_peer(own->link, 0);
}

static __always_inline int enters(struct __sk_buff *skb, bool v6, const struct settings *own)
{
	__u32 shown = skb->tc_index;
	struct verdict accepted = {};
	struct packet packet;

	skb->tc_index = 0;
	if (!parse(skb, v6, ETH_HLEN, own->socket_port, &packet) ||
	    (shown & ~COPY) != ticket(&packet.key, v6))
		return ORDINARY;
	accepted.until = bpf_ktime_get_coarse_ns() + LIFETIME;
	accepted.renewal = accepted.until - LIFETIME / 4;
	bpf_map_update_elem(verdicts(v6), &packet.key, &accepted, BPF_ANY);
	return shown & COPY ? TC_ACT_STOLEN : ORDINARY;
}

/* Replace 16 bits of an IPv4 header, and correct its checksum (RFC 1624). */
static __always_inline void replace(struct iphdr *ip, __be16 *field, __be16 value)
{
	__u32 sum = (__u16)~ip->check + (__u16)~*field + value;

	sum = (sum & 0xffff) + (sum >> 16);
	ip->check = ~(sum + (sum >> 16));
	*field = value;
}

static __always_inline int leaves(struct __sk_buff *skb, bool v6, const struct settings *own)
{
	const struct verdict *known;
	struct packet packet;
	__be16 *first;
	void *frame;

	if (!parse(skb, v6, ETH_HLEN, own->port, &packet))
		return ORDINARY;
	known = bpf_map_lookup_elem(verdicts(v6), &packet.key);
	frame = (void *)(long)skb->data;
	first = frame + ETH_HLEN;
	if (!known || bpf_ktime_get_coarse_ns() >= known->until || skb->len > known->size ||
	    (void *)first + ip_size(v6) > (void *)(long)skb->data_end) {
		skb->tc_index = ticket(&packet.key, v6);
		return ORDINARY;
	}
	__builtin_memcpy(frame, known->macs, sizeof(known->macs));
	if (v6) {
		*first = (*first & ~DSCP6) | known->dscp;
		((struct ipv6hdr *)first)->hop_limit = known->ttl;
	} else {
		struct iphdr *ip = (struct iphdr *)first;

		if ((*first & DSCP4) != known->dscp)
			replace(ip, first, (*first & ~DSCP4) | known->dscp);
		replace(ip, (__be16 *)&ip->ttl, bpf_htons(known->ttl << 8 | ip->protocol));
	}
	skb->tc_index = 0;
	skb->mark = known->mark;
	skb->priority = known->priority;
	return bpf_redirect(known->device, 0);
}

static __always_inline int to_wire(struct __sk_buff *skb, bool v6, const struct settings *own)
{
	__u32 size = skb->len - own->header_size + ETH_HLEN;
	struct verdict accepted = {}, *known;
	struct packet packet;
	__u64 now;

	if (!parse(skb, v6, own->header_size, own->port, &packet) ||
	    skb->tc_index != ticket(&packet.key, v6))
		return ORDINARY;
	skb->tc_index = 0;
	known = bpf_map_lookup_elem(verdicts(v6), &packet.key);
	now = bpf_ktime_get_coarse_ns();
	if (known && now < known->until) {
		if (size > known->size)
			known->size = size;
		return ORDINARY;
	}
	if (bpf_skb_load_bytes(skb, 0, accepted.macs, sizeof(accepted.macs)))
		return ORDINARY;
	accepted.until = now + LIFETIME;
	accepted.size = size;
	accepted.device = skb->ifindex;
	accepted.mark = skb->mark;
	accepted.priority = skb->priority;
	accepted.dscp = packet.first & (v6 ? DSCP6 : DSCP4);
	accepted.ttl = v6 ? packet.ip6.hop_limit : packet.ip.ttl;
	bpf_map_update_elem(verdicts(v6), &packet.key, &accepted, BPF_ANY);
	return ORDINARY;
}

/* Each step is compiled once for each IP version. */
#define RUN(step, skb)                                                                             \
	({                                                                                         \
		__u32 zero = 0;                                                                    \
		const struct settings *own = bpf_map_lookup_elem(&settings, &zero);                \
		!own                                     ? ORDINARY                                \
		: skb->protocol == bpf_htons(ETH_P_IP)   ? step(skb, false, own)                   \
		: skb->protocol == bpf_htons(ETH_P_IPV6) ? step(skb, true, own)                    \
							 : ORDINARY;                               \
	})

/* Ingress of the underlay: let an accepted packet skip the host, and give others a ticket. */
SEC("tc")
int esp_from_wire(struct __sk_buff *skb)
{
	return RUN(from_wire, skb);
}

/* Egress of the link to the namespace: the host has accepted an inbound packet. */
SEC("tc")
int esp_enters(struct __sk_buff *skb)
{
	return RUN(enters, skb);
}

/* Ingress of that link: let an accepted packet skip the host, and give others a ticket. */
SEC("tc")
int esp_leaves(struct __sk_buff *skb)
{
	return RUN(leaves, skb);
}

/* Egress of the underlay: the host has accepted an outbound packet. */
SEC("tc")
int esp_to_wire(struct __sk_buff *skb)
{
	return skb->tc_index ? RUN(to_wire, skb) : ORDINARY;
}
