#!/usr/bin/python
"""The module `chinthe_firewall`: opens ports in a running firewalld or ufw.

Its rules have a mark, so that `close_others` removes no rule of the operator. It never reloads firewalld, because a reload
drops new connections for a moment.
"""

from ansible.module_utils.basic import AnsibleModule

# A positive priority comes after the zone's other rules, so those that reject a client still apply.
FIREWALLD_MARK = 'rule priority="7780" '
UFW_MARK = " comment 'chinthe'"


def run(module, *command):
    return module.run_command(list(command), check_rc=True)[1]


class Firewalld:
    """The running or the permanent rules of one zone."""

    def __init__(self, module, options):
        self.module = module
        self.options = options
        self.rules = set(self.run("--list-rich-rules").splitlines())
        self.own_rules = {rule for rule in self.rules if rule.startswith(FIREWALLD_MARK)}

    def run(self, *arguments):
        return run(self.module, "firewall-cmd", *self.options, *arguments)

    @staticmethod
    def format_rule(protocol, port, source, destination):
        rule = FIREWALLD_MARK
        if source or destination:
            rule += 'family="ipv6" ' if ":" in source + destination else 'family="ipv4" '
        if source:
            rule += f'source address="{source}" '
        if destination:
            rule += f'destination address="{destination}" '
        return rule + f'port port="{port}" protocol="{protocol}" accept'

    def format_rules(self, openings):
        # firewalld forwards every connection whose destination was translated.
        return {self.format_rule(**rule) for rule in openings["rules"]}

    def add(self, rules):
        self.run(*("--add-rich-rule=" + rule for rule in rules))

    def remove(self, rules):
        self.run(*("--remove-rich-rule=" + rule for rule in rules))


class Ufw:
    def __init__(self, module):
        self.module = module
        lines = [line[len("ufw ") :] for line in run(module, "ufw", "show", "added").splitlines() if line.startswith("ufw ")]
        # ufw would replace an equal rule of the operator, so such a rule counts as present.
        self.rules = {line.split(" comment ")[0] for line in lines}
        self.own_rules = {line[: -len(UFW_MARK)] for line in lines if line.endswith(UFW_MARK)}

    @staticmethod
    def format_rule(protocol, port, source, destination):
        first, _, last = port.partition("-")
        port = first if last in ("", first) else f"{first}:{last}"
        if not source and not destination:
            return f"allow {port}/{protocol}"
        origin = f"from {source} " if source else ""
        return f"allow {origin}to {destination or 'any'} port {port} proto {protocol}"

    def format_rules(self, openings):
        forwarded = {"route " + self.format_rule(**rule) for rule in openings["forwarded"]}
        return forwarded | {self.format_rule(**rule) for rule in openings["rules"]}

    def add(self, rules):
        for rule in rules:
            run(self.module, "ufw", *rule.split(), "comment", "chinthe")

    def remove(self, rules):
        for rule in rules:
            run(self.module, "ufw", *rule.replace("allow", "delete allow", 1).split())


def find_firewalls(module):
    firewalls = []
    if module.run_command(["systemctl", "is-active", "--quiet", "firewalld"])[0] == 0:
        for zone in [["--zone=" + zone] for zone in module.params["zones"]] or [[]]:
            firewalls += [Firewalld(module, zone), Firewalld(module, zone + ["--permanent"])]
    if module.get_bin_path("ufw") and run(module, "ufw", "status").startswith("Status: active"):
        firewalls.append(Ufw(module))
    return firewalls


def main():
    module = AnsibleModule(
        argument_spec={
            "openings": {"type": "dict", "required": True},
            "zones": {"type": "list", "elements": "str", "default": []},
            "close_others": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    module.run_command_environ_update = {"LC_ALL": "C", "LANGUAGE": "C"}
    openings = module.params["openings"]
    opened, closed, has_others = set(), set(), False
    for firewall in find_firewalls(module):
        if not openings["has_nodes"]:
            module.fail_json(msg="The file doesn't have the addresses of the nodes. hint: set `chinthe_nodes`")
        wanted = firewall.format_rules(openings)
        missing, others = sorted(wanted - firewall.rules), sorted(firewall.own_rules - wanted)
        opened.update(missing)
        if missing and not module.check_mode:
            firewall.add(missing)
        has_others = has_others or bool(others)
        if others and module.params["close_others"]:
            closed.update(others)
            if not module.check_mode:
                firewall.remove(others)
    module.exit_json(changed=bool(opened or closed), opened=sorted(opened), closed=sorted(closed), has_others=has_others)


if __name__ == "__main__":
    main()
