/* The cache of connections, and what host.c and router.c need to use it. See docs/internals/fast-path.md.
 *
 * A slot holds one connection for one period. Within that period it records only what the ordinary path has done with
 * packets that entered it after the period began: these carry the slot's ticket in skb->tc_index, and are recognised by
 * it when they leave. The period ends after LIFETIME, when the agent starts a new generation, or with a SYN, FIN or RST.
 *
 * A restarted agent takes over the maps "state", "received", "resets" and "traffic" from programs that may be of
 * another release. Give a map a new name when its layout changes.
 */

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

#define SLOTS_LOG2 14
#define MAX_RESETS 65536
#define MAX_WAITING 8192
#define LIFETIME 1000000000 /* nanoseconds */

#define ORDINARY TC_ACT_UNSPEC /* other filters and then the kernel get the packet */
#define OVERHEAD 50            /* outer IP, UDP and VXLAN headers, and the inner Ethernet header */
#define CACHED 0xffff          /* in place of a ticket */

/* In skb->cb[0] of a packet that crosses an uplink; cb[1] has the interface to send it through. */
#define QUEUED 0x6f766670
#define DIRECT 0x6f766671 /* it may skip the interface's queue */

#define IP_FRAGMENT 0x3fff
#define ECN_MASK 3
#define ECN_ECT0 2
#define ECN_CE 3
#define TCP_CONTROL 0x07 /* FIN, SYN, RST */
#define TCP_RESET 0x04
#define TCP_CHECKSUM 16

char LICENSE[] SEC("license") = "Apache-2.0";

/* An IPv4 address is in the first word. */
union address {
	__be32 words[4];
	__u64 halves[2];
};

/* What the router does not translate: enough to find a connection's slot from either side. */
struct ends {
	union address local;
	union {
		struct {
			__be16 local_port, remote_port;
			__u16 protocol, version;
		};
		__u64 rest;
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

union frame {
	struct ethhdr eth;
	__u64 chunks[2];
};

struct slot {
	struct bpf_spin_lock lock;
	__u32 generation;
	__u64 until;
	__u32 ticket;

	/* The connection as the container sees it. */
	__u32 router; /* index of the host's end of the router's uplink */
	__u32 port;   /* index of the container's port in the router */
	struct ends ends;
	union address peer;

	/* Outbound. A size is that of the largest IP packet that the ordinary path has carried; 0 before the first. */
	__u32 out_size;
	__u32 device;
	union address remote; /* differs from the peer if that is a virtual address */
	union tunnel tunnel;

	/* Inbound. */
	__u32 in_size;
	__s32 queued;             /* payload that is still on the ordinary path, and must not be overtaken */
	__u32 label[LABEL_WORDS]; /* zero before the first packet */
	bool settled;             /* the container has sent since the last such packet, so its queue is empty, too */
	union frame frame;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << SLOTS_LOG2);
	__type(key, __u32);
	__type(value, struct slot);
} slots SEC(".maps");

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

/* TCP connections whose last packet on a port was a reset, or data that stays unanswered. Connection tracking has missed
 * too many packets to tell, so the agent lets their entries expire. */
#define WAS_RESET 0
#define UNANSWERED 1

struct reset {
	struct ends ends;
	union address peer;
	__u32 router, port;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_RESETS);
	__type(key, struct reset);
	__type(value, __u8);
} resets SEC(".maps");

/* TCP connections whose last packet on the ordinary path had data. The answer may have taken the fast path, but not if
 * that data is repeated after a whole period: every period begins with ordinary packets in both directions. */
struct waiting {
	__u64 since;
	__be32 sequence;
	__u32 inbound;
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_WAITING);
	__type(key, struct reset);
	__type(value, struct waiting);
} waiting SEC(".maps");

/* A TCP or UDP packet of a container. */
struct packet {
	struct ends ends;
	union address remote;
	__u32 size;    /* of the IP packet; of each segment if it is still to be segmented */
	__u32 payload; /* bytes */
	__be32 sequence;
	__u8 ttl, ecn;
	bool control; /* begins or ends a connection */
	bool reset;   /* aborts a connection that had been established */
	bool simple;  /* the fast path can carry it */
};

static __always_inline void *only_entry(void *map)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(map, &zero);
}

static __always_inline bool same_address(const union address *a, const union address *b)
{
	return !((a->halves[0] ^ b->halves[0]) | (a->halves[1] ^ b->halves[1]));
}

static __always_inline bool same_ends(const struct ends *a, const struct ends *b)
{
	return a->rest == b->rest && same_address(&a->local, &b->local);
}

static __always_inline struct slot *slot_of(const struct ends *ends)
{
	const __u64 golden = 0x9e3779b97f4a7c15;
	__u64 hash = ends->local.halves[0] * golden;
	__u32 index;

	hash = (hash ^ hash >> 32 ^ ends->local.halves[1]) * golden;
	hash = (hash ^ hash >> 32 ^ ends->rest) * golden;
	index = hash >> (64 - SLOTS_LOG2);
	return bpf_map_lookup_elem(&slots, &index);
}

static __always_inline bool is_current(const struct slot *slot, __u32 generation, __u64 now)
{
	return slot->generation == generation && now < slot->until;
}

/* Like bpf_skb_load_bytes, without the call if the bytes are in the packet's linear part, as headers nearly always are. */
static __always_inline long load(struct __sk_buff *skb, __u32 offset, void *to, const __u32 size)
{
	void *from = (void *)(long)skb->data + offset;

	if (from + size > (void *)(long)skb->data_end)
		return bpf_skb_load_bytes(skb, offset, to, size);
	__builtin_memcpy(__builtin_assume_aligned(to, 4), __builtin_assume_aligned(from, 4), size);
	return 0;
}

/* Parse the packet behind an Ethernet header. Fragments, IP options and other protocols are refused. */
static __always_inline bool parse(struct __sk_buff *skb, __u32 offset, __be16 type, bool inbound, struct packet *packet)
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
		packet->ends.version = 4;
		packet->ends.protocol = ip.protocol;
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
		packet->ends.version = 6;
		packet->ends.protocol = ip.nexthdr;
		packet->ttl = ip.hop_limit;
		packet->ecn = ip.flow_lbl[0] >> 4 & ECN_MASK;
		headers = sizeof(ip);
		length = headers + bpf_ntohs(ip.payload_len);
	} else {
		return false;
	}
	if (offset + length != skb->len)
		return false;

	packet->simple = packet->ttl > 1 && length + OVERHEAD <= 0xffff;
	if (packet->ends.protocol == IPPROTO_TCP) {
		if (load(skb, offset + headers, &l4, sizeof(l4.tcp)))
			return false;
		packet->control = l4.tcp[13] & TCP_CONTROL;
		packet->reset = l4.tcp[13] & TCP_RESET && l4.words[1]; /* a refusal has sequence number 0 */
		headers += (l4.tcp[12] >> 4) * 4;
	} else if (packet->ends.protocol == IPPROTO_UDP) {
		if (load(skb, offset + headers, &l4, sizeof(l4.udp)))
			return false;
		packet->control = packet->reset = false;
		/* Only the outer checksum protects a datagram without its own. And a batch of datagrams stays marked
		 * as tunnelled after decapsulation, so it could not be segmented. */
		packet->simple &= l4.udp.check && !skb->gso_size;
		headers += sizeof(l4.udp);
	} else {
		return false;
	}
	if (length < headers)
		return false;

	packet->ends.local = inbound ? destination : source;
	packet->remote = inbound ? source : destination;
	packet->ends.local_port = inbound ? l4.udp.dest : l4.udp.source;
	packet->ends.remote_port = inbound ? l4.udp.source : l4.udp.dest;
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

/* Do what the router does to a packet: lower its TTL, and give its remote end another address. */
static __always_inline long forward(struct __sk_buff *skb, __u32 offset, bool inbound, struct packet *packet,
				    union address *remote)
{
	bool translated = !same_address(&packet->remote, remote);
	__u32 checksum = offset;
	__u64 flags = BPF_F_PSEUDO_HDR;

	if (packet->ends.version == 4) {
		struct iphdr ip;
		__u64 sum;

		if (load(skb, offset, &ip, sizeof(ip)))
			return -1;
		/* RFC 1624: a checksum that was wrong stays wrong. */
		sum = (__u64)(__u16)~ip.check + (__u16)~bpf_htons(0x0100) + ~packet->remote.words[0] + remote->words[0];
		ip.check = ~fold(sum);
		ip.ttl--;
		if (inbound)
			ip.saddr = remote->words[0];
		else
			ip.daddr = remote->words[0];
		if (bpf_skb_store_bytes(skb, offset, &ip, sizeof(ip), 0))
			return -1;
		checksum += sizeof(ip);
	} else {
		struct ipv6hdr ip;

		if (load(skb, offset, &ip, sizeof(ip)))
			return -1;
		ip.hop_limit--;
		__builtin_memcpy(inbound ? &ip.saddr : &ip.daddr, remote->words, sizeof(*remote));
		/* No header checksum makes up for the change, so the network card's sum of the packet must follow. */
		if (bpf_skb_store_bytes(skb, offset, &ip, sizeof(ip), BPF_F_RECOMPUTE_CSUM))
			return -1;
		checksum += sizeof(ip);
	}
	if (!translated)
		return 0;
	if (packet->ends.protocol == IPPROTO_TCP) {
		checksum += TCP_CHECKSUM;
	} else {
		checksum += offsetof(struct udphdr, check);
		flags |= BPF_F_MARK_MANGLED_0;
	}
	return bpf_l4_csum_replace(skb, checksum, 0,
				   bpf_csum_diff(packet->remote.words, sizeof(*remote), remote->words, sizeof(*remote), 0),
				   flags);
}

/* Pass a packet through an uplink; the program at its other end sends it through an interface there. */
static __always_inline long hand_over(struct __sk_buff *skb, __u32 uplink, __u32 interface, __u32 how)
{
	skb->cb[0] = how;
	skb->cb[1] = interface;
	return bpf_redirect_peer(uplink, 0);
}
