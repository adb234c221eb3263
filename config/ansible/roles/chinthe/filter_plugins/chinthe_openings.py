"""The filter `chinthe_openings`: the packets that a firewall has to accept for a configuration of chinthe."""

import ipaddress
import re

from ansible.errors import AnsibleFilterError

try:
    import tomllib
except ImportError:  # before Python 3.11
    import tomli as tomllib

PEER_PORT = "7780"
BEACON_PORT = "7781"
BEACON_GROUP = "239.255.77.81"
# The nodes pass packets of clients to each other through this port.
TUNNEL_PORT = "7782"
BGP_PORT = "179"
BFD_PORT = "3784"


def split_port(text):
    """Host and port of `192.0.2.1:80`, `[::1]:80` or `*:8000-8099`. The port is empty if there is none."""
    if "]:" in text or text.count(":") == 1:
        host, port = text.rsplit(":", 1)
        return host.strip("[]"), port
    return text.strip("[]"), ""


def parse_network(text):
    """None for a host name."""
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None


def normalize_sources(texts):
    """Addresses and networks in the form in which the firewalls list them."""
    sources = []
    for text in texts:
        network = parse_network(text)
        if network is None or network.prefixlen == 0:
            raise AnsibleFilterError(f"`{text}` is no address or network. hint: [] means all clients")
        sources.append(str(network.network_address if network.num_addresses == 1 else network))
    return sources


def find_nodes(cluster):
    """The nodes' addresses in the file. Empty if they are unknown."""
    named = list(cluster.get("nodes", {}).values())
    seeds = [split_port(seed)[0] for seed in cluster.get("seeds", [])]
    addresses = [seed for seed in seeds if parse_network(seed)]
    return named + addresses if named or addresses == seeds else []


def is_loopback(host):
    network = parse_network(host)
    return network is not None and network.is_loopback


def parse_backend_port(text):
    """Protocol and port of `5432/tcp` or `2379-2380/tcp`."""
    match = re.fullmatch(r"(\d+(?:-\d+)?)/(tcp|udp)", str(text))
    if match is None:
        raise AnsibleFilterError(f"`{text}` in `chinthe_backend_ports` is no port. hint: write `5432/tcp` or `2379-2380/tcp`")
    return match[2], match[1]


def find_forwarded(config, clients):
    """The packets of `forward = "kernel"`. The forward chain sees them with the backend's address."""
    for service in config.get("service", []):
        if service.get("enabled", True) and service.get("forward") == "kernel":
            for host, port in (split_port(backend["address"]) for backend in service.get("backend", [])):
                if port and parse_network(host):
                    for source in clients:
                        if not source or (":" in source) == (":" in host):
                            yield service.get("protocol", "tcp"), port, source, normalize_sources([host])[0]


def name_fields(openings):
    return [dict(zip(("protocol", "port", "source", "destination"), opening)) for opening in sorted(set(openings))]


def chinthe_openings(text, nodes, clients, scrapers, backend_ports=(), routers=()):
    """`rules` and `forwarded` have protocol, port, source and destination. An empty source or destination means all."""
    config = tomllib.loads(str(text))
    nodes = normalize_sources(nodes or find_nodes(config["cluster"]))
    # The path checks come from the nodes.
    clients = normalize_sources(clients) + nodes if clients else [""]
    scrapers = normalize_sources(scrapers) or [""]
    routers = normalize_sources(routers)

    ports = [("udp", PEER_PORT, nodes), ("tcp", BGP_PORT, routers), ("udp", BFD_PORT, routers)]
    ports += [(*parse_backend_port(port), nodes) for port in backend_ports]
    if any(vip.get("active") == "all" or vip.get("announce") == "route" for vip in config.get("vip", [])):
        ports.append(("udp", TUNNEL_PORT, nodes))
    if "node_port" in config.get("admin", {}):
        ports.append(("tcp", str(config["admin"]["node_port"]), scrapers))
    for service in config.get("service", []):
        for host, port in map(split_port, service["listen"]):
            if service.get("enabled", True) and not is_loopback(host):
                ports.append((service.get("protocol", "tcp"), port, clients))
    for vip in config.get("vip", []):
        ports.extend(("tcp", str(port), clients) for port in vip.get("local_ports", []))

    openings = {(protocol, port, source, "") for protocol, port, sources in ports for source in sources}
    openings.add(("udp", BEACON_PORT, "", BEACON_GROUP))
    return {
        "has_nodes": bool(nodes),
        "rules": name_fields(openings),
        "forwarded": name_fields(find_forwarded(config, clients)),
    }


class FilterModule:
    def filters(self):
        return {"chinthe_openings": chinthe_openings}
