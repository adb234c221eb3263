#!/usr/bin/python
"""The module `chinthe_node`: reads package, files and status of a node. It changes nothing."""

import json
import os

from ansible.module_utils.basic import AnsibleModule

PROGRAM = "/usr/bin/chinthe"
FILE = "/etc/chinthe/chinthe.toml"
SECRET = "/etc/chinthe/secret"


def read(path):
    if not os.path.exists(path):
        return ""
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read()


def read_package(module):
    """The file name of the installed package, and the pattern for the file names of packages that fit this machine."""
    if os.path.exists("/etc/debian_version"):
        architecture = module.run_command(["dpkg", "--print-architecture"], check_rc=True)[1].strip()
        query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} chinthe_${Version}_${Architecture}.deb", "chinthe"]
        pattern = f"chinthe_*_{architecture}.deb"
    else:
        query = ["rpm", "--query", "--queryformat=installed %{NVRA}.rpm", "chinthe"]
        pattern = f"chinthe-*.{os.uname().machine}.rpm"
    state, _, name = module.run_command(query, expand_user_and_vars=False)[1].partition(" ")
    return {"package": name if state == "installed" else "", "package_pattern": pattern}


def read_process(module):
    lines = module.run_command(["systemctl", "show", "--property=ActiveState,MainPID", "chinthe"], check_rc=True)[1]
    unit = dict(line.split("=", 1) for line in lines.splitlines())
    try:
        is_installed = os.path.samefile(f"/proc/{unit['MainPID']}/exe", PROGRAM)
    except OSError:
        is_installed = False
    return {"is_running": unit["ActiveState"] in ("active", "reloading"), "runs_installed_program": is_installed}


def read_status(module):
    """`members` counts the living nodes. It is 0 if this node doesn't answer."""
    code, output, _ = module.run_command([PROGRAM, "status", "--json"]) if os.path.exists(PROGRAM) else (1, "", "")
    status = json.loads(output) if code in (0, 3) else {"members": [], "problems": []}
    return {
        "is_well": code == 0,
        "members": sum(member["state"] == "alive" for member in status["members"]),
        "name": status.get("node", ""),
        # The nodes that a reload of the cluster waits for.
        "expected": [member["name"] for member in status["members"]]
        + [node["name"] for node in status.get("missing_nodes", [])],
        "problem_kinds": [report["kind"] for problem in status["problems"] for report in [problem, *problem.get("also", [])]],
        # Several nodes can report the same problem.
        "problems": list(dict.fromkeys(f"{problem['message']} hint: {problem['hint']}" for problem in status["problems"])),
    }


def main():
    module = AnsibleModule(
        argument_spec={"text_sha256": {"type": "str"}, "secret": {"type": "str", "no_log": True}},
        supports_check_mode=True,
    )
    module.exit_json(
        changed=False,
        has_file=os.path.exists(FILE),
        has_text=module.sha256(FILE) == module.params["text_sha256"],
        # `secret.new` is left from a change that was interrupted.
        has_secret=read(SECRET).strip() == module.params["secret"] and not os.path.exists(SECRET + ".new"),
        has_any_secret=os.path.exists(SECRET),
        has_previous_file=os.path.exists(FILE + ".previous"),
        **read_package(module),
        **read_process(module),
        **read_status(module),
    )


if __name__ == "__main__":
    main()
