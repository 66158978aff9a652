"""Prints tables of DNS answers for ``scenarios/name_table.txt``, which explains the cells.

Usage: ``lookups.py CLIENT types NAME...`` or ``lookups.py CLIENT pairs THING...``. Meanwhile, this
program is also the outside name server, which has records of every type below ``example``.
"""
# ruff: noqa: T201  # it is a program

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading

import dns.message
import dns.query
import dns.rcode
import dns.reversename
import dns.rrset

from swarm.linux.netns import in_netns

RECORDS = {
    "A": "203.0.113.1",
    "AAAA": "2001:db8::1",
    "MX": "1 outside.",
    "SRV": "0 0 1 outside.",
    "TXT": '"outside"',
    "SOA": "outside. outside. 1 1 1 1 1",
    "NS": "outside.",
    "CNAME": "outside.",
    "CAA": '0 issue "outside"',
    "HTTPS": "1 outside.",
    "PTR": "outside.",
}
CODES = {dns.rcode.NOERROR: "-", dns.rcode.NXDOMAIN: "nx"}


def serve(server, asked):
    while True:
        query, _, client = dns.query.receive_udp(server)
        name, kind = query.question[0].name, query.question[0].rdtype.name
        asked.append(name)
        reply = dns.message.make_response(query, recursion_available=True)
        if name.to_text().endswith(".example."):
            reply.answer.append(dns.rrset.from_text(name, 0, "IN", kind, RECORDS[kind]))
        else:
            reply.set_rcode(dns.rcode.NXDOMAIN)
        server.sendto(reply.to_wire(), client)


def inspect_all(kind):
    ids = subprocess.check_output(["docker", kind, "ls", "-q"], text=True).split()
    return json.loads(subprocess.check_output(["docker", kind, "inspect", *ids]))


def owners_of_addresses(containers):
    owners = dict.fromkeys(RECORDS.values(), "out")
    for service in inspect_all("service"):
        for vip in service["Endpoint"].get("VirtualIPs", ()):
            owners[vip["Addr"].partition("/")[0]] = service["Spec"]["Name"]
    for container in containers:
        for endpoint in container["NetworkSettings"]["Networks"].values():
            owners[endpoint["IPAddress"]] = ".".join(container["Name"][1:].split(".")[:2])
    return owners


def main(client, table, *names):
    containers = inspect_all("container")
    owners, asked = owners_of_addresses(containers), []
    addresses = {f"@{owner}": address for address, owner in owners.items()}
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((os.environ["MANAGER_IP"], 53))
    threading.Thread(target=serve, args=(server, asked), daemon=True).start()

    def cell(name, kind):
        asked.clear()
        if name in addresses:
            name = dns.reversename.from_address(addresses[name])
        reply = dns.query.udp(dns.message.make_query(name, kind), "127.0.0.11", timeout=20)
        texts = [record.to_text() for rrset in reply.answer for record in rrset]
        found = "+".join(sorted(owners.get(text, text.split()[-1]) for text in texts))
        text = found or CODES.get(reply.rcode(), reply.rcode().name)
        return f"{text}*" if asked and text != "out" else text

    pids = {container["Name"][1:]: container["State"]["Pid"] for container in containers}
    with in_netns(f"{os.environ['ENGINE_PROC']}/{pids[client]}/ns/net"):
        print("name:", *(RECORDS if table == "types" else names[:-1]))
        for index, name in enumerate(names):
            if table == "types":
                print(f"{name}:", *(cell(name, kind) for kind in RECORDS))
            elif index:
                print(f"{name}:", *(cell(f"{other}-{name}", "A") for other in names[:index]))


if __name__ == "__main__":
    main(*sys.argv[1:])
