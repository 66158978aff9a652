/* Parses and rewrites TCP and UDP packets. */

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

#define OVERHEAD 50 /* outer IP, UDP and VXLAN headers, and the inner Ethernet header */

#define IP_FRAGMENT 0x3fff
#define ECN_MASK 3
#define ECN_ECT0 2
#define ECN_CE 3
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RESET 0x04
#define TCP_ACK 0x10
#define TCP_CHECKSUM 16

/* An IPv4 address is in the first word. */
union address {
	__be32 words[4];
	__u64 halves[2];
};

/* Stands for a port: all VXLAN devices of a sealed router. They are one place, because a connection
 * between two subnets leaves through one device and returns through another. */
#define DEVICES 0

/* A connection as it appears at one place: a port of a router, or the tunnel to a node. "local" is
 * the end behind that place, and so the source of the packets that enter there. */
struct flow {
	union address local;
	union {
		struct {
			__be16 local_port, remote_port;
			__u16 protocol, version;
		};
		__u64 transport;
	};
	union address remote;
	union {
		struct {
			__u32 router; /* index of the host's end of its uplink; 0 for a tunnel */
			union {
				__u32 port; /* index in the router, or DEVICES */
				__be32 node;
			};
		};
		__u64 place;
	};
};

/* Everything in front of the inner IP header. The padding aligns the outer one. */
union tunnel {
	struct {
		__u16 padding;
		struct ethhdr eth;
		struct iphdr ip;
		struct udphdr udp;
		__be32 flags, vni;
		struct ethhdr inner;
	};
	__u32 words[17];
	__u64 chunks[9];
};

#define TUNNEL_SIZE (ETH_HLEN + OVERHEAD)

/* The end of a tunnel header, from the VXLAN header on. */
#define LABEL_START 11
#define LABEL_WORDS 6

/* The inner Ethernet header, which ends the label, and two bytes that are zero. */
#define FRAME_START 13
#define FRAME_WORDS 4

union frame {
	struct ethhdr eth;
	__u32 words[FRAME_WORDS];
	__u64 chunks[2];
};

struct packet {
	struct flow flow;
	__u32 size;    /* length of the IP packet, or of each segment with GSO */
	__u32 payload; /* bytes */
	__be32 sequence;
	__u8 ttl, ecn;
	bool control; /* SYN, FIN or RST */
	bool opening; /* the client's SYN */
	bool syn;     /* a SYN or SYN-ACK without data */
	bool closing; /* FIN */
	bool ending;  /* the client's SYN, or RST: the end of any earlier connection */
	bool reset;   /* aborts a connection that had been established */
	bool simple;  /* the fast path can carry it */
	bool bare;    /* an ACK or FIN without data */
};

static __always_inline __u64 difference(const union address *a, const union address *b)
{
	return (a->halves[0] ^ b->halves[0]) | (a->halves[1] ^ b->halves[1]);
}

static __always_inline bool same_flow(const struct flow *a, const struct flow *b)
{
	return !(difference(&a->local, &b->local) | difference(&a->remote, &b->remote) |
		 (a->transport ^ b->transport) | (a->place ^ b->place));
}

static __always_inline bool same_words(const __u32 *a, const __u32 *b, const int count)
{
	__u32 different = 0;

#pragma unroll
	for (int i = 0; i < count; i++)
		different |= a[i] ^ b[i];
	return !different;
}

/* Like bpf_skb_load_bytes, but avoids the helper call if the bytes are in the packet's linear part,
 * as headers nearly always are. */
static __always_inline long load(struct __sk_buff *skb, __u32 offset, void *to, const __u32 size)
{
	void *from = (void *)(long)skb->data + offset;

	if (from + size > (void *)(long)skb->data_end)
		return bpf_skb_load_bytes(skb, offset, to, size);
	__builtin_memcpy(__builtin_assume_aligned(to, 4), __builtin_assume_aligned(from, 4), size);
	return 0;
}

/* Parse the packet behind an Ethernet header, which enters or is leaving the router. The caller
 * fills in the place. Fragments, IP options and other protocols are refused. */
static __always_inline bool parse(struct __sk_buff *skb, __u32 offset, __be16 type, bool leaving,
				  struct packet *packet)
{
	union address source = {}, destination = {};
	__u32 headers, length;
	union {
		struct udphdr udp;
		__u8 tcp[14];
		__be32 words[2];
	} l4;

	if (type == bpf_htons(ETH_P_IP)) {
		struct iphdr ip;

		if (load(skb, offset, &ip, sizeof(ip)) || ip.version != 4 || ip.ihl != 5 ||
		    ip.frag_off & bpf_htons(IP_FRAGMENT))
			return false;
		source.words[0] = ip.saddr;
		destination.words[0] = ip.daddr;
		packet->flow.version = 4;
		packet->flow.protocol = ip.protocol;
		packet->ttl = ip.ttl;
		packet->ecn = ip.tos & ECN_MASK;
		headers = sizeof(ip);
		length = bpf_ntohs(ip.tot_len);
	} else if (type == bpf_htons(ETH_P_IPV6)) {
		struct ipv6hdr ip;

		if (load(skb, offset, &ip, sizeof(ip)) || ip.version != 6)
			return false;
		__builtin_memcpy(source.words, &ip.saddr, sizeof(source));
		__builtin_memcpy(destination.words, &ip.daddr, sizeof(destination));
		packet->flow.version = 6;
		packet->flow.protocol = ip.nexthdr;
		packet->ttl = ip.hop_limit;
		packet->ecn = ip.flow_lbl[0] >> 4 & ECN_MASK;
		headers = sizeof(ip);
		length = headers + bpf_ntohs(ip.payload_len);
	} else {
		return false;
	}
	if (offset + length != skb->len)
		return false;

	packet->simple = length + OVERHEAD <= 0xffff;
	if (packet->flow.protocol == IPPROTO_TCP) {
		if (load(skb, offset + headers, &l4, sizeof(l4.tcp)))
			return false;
		packet->control = l4.tcp[13] & (TCP_FIN | TCP_SYN | TCP_RESET);
		packet->opening = (l4.tcp[13] & (TCP_SYN | TCP_ACK)) == TCP_SYN;
		packet->closing = l4.tcp[13] & TCP_FIN;
		packet->ending = packet->opening || l4.tcp[13] & TCP_RESET;
		packet->simple &= !packet->control;
		/* The reset that refuses a connection has sequence number 0. */
		packet->reset = l4.tcp[13] & TCP_RESET && l4.words[1];
		headers += (l4.tcp[12] >> 4) * 4;
		packet->bare = length == headers && !(l4.tcp[13] & (TCP_SYN | TCP_RESET));
		packet->syn = length == headers &&
			      (l4.tcp[13] & (TCP_FIN | TCP_SYN | TCP_RESET)) == TCP_SYN;
	} else if (packet->flow.protocol == IPPROTO_UDP) {
		if (load(skb, offset + headers, &l4, sizeof(l4.udp)))
			return false;
		packet->control = packet->opening = packet->closing = packet->ending = false;
		packet->reset = packet->bare = packet->syn = false;
		/* A datagram without a checksum relies on the outer one. A GSO batch of datagrams
		 * stays marked as tunnelled after decapsulation, so it could not be segmented. */
		packet->simple &= l4.udp.check && !skb->gso_size;
		headers += sizeof(l4.udp);
	} else {
		return false;
	}
	if (length < headers)
		return false;

	packet->flow.local = leaving ? destination : source;
	packet->flow.remote = leaving ? source : destination;
	packet->flow.local_port = leaving ? l4.udp.dest : l4.udp.source;
	packet->flow.remote_port = leaving ? l4.udp.source : l4.udp.dest;
	packet->sequence = l4.words[1];
	packet->payload = length - headers;
	packet->size = skb->gso_size ? headers + skb->gso_size : length;
	return true;
}

static __always_inline __u16 fold(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return sum + (sum >> 16);
}

static __always_inline __u16 sum_of_addresses(const struct flow *flow)
{
	__u64 sum = 0;

#pragma unroll
	for (int i = 0; i < 4; i++)
		sum += (__u64)flow->local.words[i] + flow->remote.words[i];
	return fold(sum);
}

/* Do what the router does to a packet: translate its addresses and ports, and perhaps lower its
 * TTL. Checksums are adjusted (RFC 1624), so one that was wrong stays wrong. */
static __always_inline long forward(struct __sk_buff *skb, __u32 offset, const struct flow *from,
				    const struct flow *to, bool lowers_ttl)
{
	union {
		__be16 ports[2];
		__be32 word;
	} old = { { from->local_port, from->remote_port } },
	  new = { { to->remote_port, to->local_port } };
	__u32 checksum, change = 0;
	__u64 flags = 0;

	if (difference(&from->local, &to->remote) | difference(&from->remote, &to->local))
		change = (__u16)~sum_of_addresses(from) + sum_of_addresses(to);
	else if (old.word == new.word && !lowers_ttl)
		return 0;
	if (from->version == 4) {
		struct iphdr ip;

		if (load(skb, offset, &ip, sizeof(ip)))
			return -1;
		ip.check = ~fold((__u16)~ip.check + (lowers_ttl ? (__u16)~bpf_htons(0x0100) : 0) +
				 change);
		ip.ttl -= lowers_ttl;
		ip.saddr = to->remote.words[0];
		ip.daddr = to->local.words[0];
		if (bpf_skb_store_bytes(skb, offset, &ip, sizeof(ip), 0))
			return -1;
		offset += sizeof(ip);
	} else {
		struct ipv6hdr ip;

		if (load(skb, offset, &ip, sizeof(ip)))
			return -1;
		ip.hop_limit -= lowers_ttl;
		__builtin_memcpy(&ip.saddr, to->remote.words, sizeof(ip.saddr));
		__builtin_memcpy(&ip.daddr, to->local.words, sizeof(ip.daddr));
		/* IPv6 has no header checksum to cancel out the change, so skb->csum must be
		 * updated. */
		if (bpf_skb_store_bytes(skb, offset, &ip, sizeof(ip), BPF_F_RECOMPUTE_CSUM))
			return -1;
		offset += sizeof(ip);
	}
	if (from->protocol == IPPROTO_TCP) {
		checksum = offset + TCP_CHECKSUM;
	} else {
		checksum = offset + offsetof(struct udphdr, check);
		flags = BPF_F_MARK_MANGLED_0;
	}
	if (change && bpf_l4_csum_replace(skb, checksum, 0, change, flags | BPF_F_PSEUDO_HDR))
		return -1;
	if (old.word == new.word)
		return 0;
	return bpf_l4_csum_replace(skb, checksum, old.word, new.word, flags | sizeof(new)) ||
	       bpf_skb_store_bytes(skb, offset, &new, sizeof(new), 0);
}
