# shellcheck shell=bash
# The tests of the Ansible role and of the RPM. tests/scripts/package reads this file, and has the machines.
#
# Ansible runs beside the client, and reaches the nodes by ssh. ha1 has ufw and the Debian package, ha2 has firewalld and the RPM.

ANSIBLE_TESTS=(
    ansible_sets_up_fresh_machines_behind_ufw_and_firewalld
    ansible_changes_nothing_in_a_second_run
    ansible_stops_in_a_checkout_without_the_secret_or_with_another_one
    ansible_opens_the_tunnel_only_for_vips_that_need_it
    ansible_opens_the_forward_chain_only_for_backends_of_the_kernel
    ansible_applies_a_changed_file_and_opens_its_ports
    ansible_leaves_no_file_that_is_invalid_or_refused
    ansible_stops_an_upgrade_at_the_first_node_that_fails
    ansible_upgrades_both_packages_in_the_running_processes
    ansible_adds_a_node_changes_the_secret_and_closes_old_ports
    ansible_replaces_a_dead_node_at_another_address_and_removes_a_dead_node
    ansible_has_cost_the_client_no_request
    ansible_has_installed_an_rpm_whose_removal_hands_the_vip_over
)
CLUSTER=$WORK/home/cluster

# as_administrator COMMAND_LINE: on the machine that has Ansible.
as_administrator() {
    env -i PATH=/usr/bin:/bin LC_ALL=C.UTF-8 HOME="$WORK/home" ANSIBLE_REMOTE_USER=alice ANSIBLE_PRIVATE_KEY_FILE="$WORK/key" \
        ANSIBLE_TIMEOUT=60 ANSIBLE_SSH_COMMON_ARGS='-F none -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no' \
        timeout 600 bash -eo pipefail -c "$1" </dev/null >"$WORK/ansible.log" 2>&1
}

run_playbook() { as_administrator "cd ~/cluster && ansible-playbook playbook.yml $*"; }
has_changed_nothing() { [ "$(grep -c ' changed=0 .* failed=0 ' "$WORK/ansible.log")" = 2 ]; }
has_file() { cmp "$2" "$WORK/$1/etc/chinthe/chinthe.toml"; }

# use_packages FILE…
use_packages() {
    rm -f "$CLUSTER"/packages/*
    cp "$@" "$CLUSTER/packages"
}

# is_filtered MACHINE ADDRESS PORT: a server on this port answers the machine itself, but not the client.
is_filtered() {
    on "$1" systemd-run --quiet --unit "server-$3" python3 -m http.server --directory /srv "$3"
    await ip netns exec "$1" curl --silent --fail --noproxy '*' --max-time 5 "http://$2:$3/"
    fails curl --silent --noproxy '*' --max-time 1 "http://$2:$3/"
    on "$1" systemctl stop "server-$3"
}

# Debian's files are not in rpm's database. So a package without files provides what the system has.
use_rpm() {
    rm "$WORK/$1/etc/debian_version"
    {
        printf '%s\n' 'Name: system' 'Version: 1' 'Release: 1' 'Summary: system' 'License: none'
        rpm --query --requires --package "$PACKAGES"/[12]/*.rpm | sed -En 's/^(\/|lib|ld-|rtld)/Provides: &/p'
        printf '%s\n' %description %files
    } >"$WORK/system.spec"
    rpmbuild -bb --quiet --define "_topdir $WORK/rpm" --define "_rpmdir $WORK/$1" --define '_rpmfilename system.rpm' "$WORK/system.spec"
    on "$1" env HOME=/root rpm --install /system.rpm
}

ansible_sets_up_fresh_machines_behind_ufw_and_firewalld() {
    local name
    provision_web_servers
    boot_with_ssh ha1 192.168.56.21
    on ha1 sh -ec 'ufw allow 22/tcp; ufw allow 8081/tcp; ufw --force enable'
    boot_with_ssh ha2 192.168.56.22
    on ha2 systemctl start firewalld
    await on ha2 firewall-cmd --state
    use_rpm ha2
    is_filtered ha1 192.168.56.21 80
    is_filtered ha2 192.168.56.22 80

    mkdir -p "$WORK"/home/chinthe/target
    cp -r config "$WORK/home/chinthe"
    cp -rl "$PACKAGES/1" "$WORK/home/chinthe/target/package"
    # A backend that doesn't run yet is no reason to stop.
    on web2 systemctl stop nginx
    as_administrator "cd ~/chinthe; $(sh_blocks config/ansible/README.md 'The first run')"
    on web2 systemctl start nginx

    for name in ha1 ha2; do
        await on $name chinthe status
        on $name systemctl is-enabled chinthe
        has_file $name config/two-nodes.toml
        [ "$(on $name stat -c '%U:%G %a' /etc/chinthe/chinthe.toml)" = 'root:chinthe 640' ]
    done
    fails grep -F "$(cat "$CLUSTER/secret")" "$WORK/ansible.log"
    await holds_vip ha1
    await is_answered_by web1 $VIP
    await is_answered_by web2 192.168.56.22
    on ha2 chinthe doctor >"$WORK/doctor.log"
    grep 'multicast advertisements of `ha1` arrive' "$WORK/doctor.log"
    [ "$(on ha2 env HOME=/root rpm --query --queryformat '%{RELEASE}' chinthe)" = 1 ]
    has_documented_files ha2

    # The client waits for long, because ufw drops new connections for a moment when it removes a rule.
    until [ -e "$WORK/ansible.done" ]; do
        curl --silent --show-error --noproxy '*' --max-time 30 --header 'Connection: close' --rate 20/s "http://$VIP/?[1-20]" || true
    done >"$WORK/ansible-answers.log" 2>&1 &
    ansible_client=$!
    launchers=$(property ha1 MainPID && property ha2 MainPID)
}

ansible_changes_nothing_in_a_second_run() {
    run_playbook
    has_changed_nothing
}

ansible_stops_in_a_checkout_without_the_secret_or_with_another_one() {
    mv "$CLUSTER/secret" "$WORK/secret"
    fails run_playbook
    grep 'The file `secret` is missing' "$WORK/ansible.log"
    [ ! -e "$CLUSTER/secret" ]
    "$PACKAGES/1/chinthe" secret >"$CLUSTER/secret"
    fails run_playbook
    cmp "$WORK/secret" "$WORK/ha1/etc/chinthe/secret"
    mv "$WORK/secret" "$CLUSTER/secret"
}

ansible_opens_the_tunnel_only_for_vips_that_need_it() {
    PYTHONPATH=config/ansible/roles/chinthe/filter_plugins /usr/bin/python3 -B - <<'PYTHON'
from chinthe_openings import chinthe_openings

nodes = ["192.0.2.1", "2001:db8::2"]
for option, expected in [('active = "all"', nodes), ('announce = "route"', nodes), ('active = "holder"', [])]:
    text = f'[cluster]\nseeds = ["192.0.2.1:7780", "[2001:db8::2]:7780"]\n[[vip]]\n{option}\n'
    rules = chinthe_openings(text, [], [], [])["rules"]
    assert [rule["source"] for rule in rules if (rule["protocol"], rule["port"]) == ("udp", "7782")] == expected, rules
PYTHON
}

ansible_opens_the_forward_chain_only_for_backends_of_the_kernel() {
    PYTHONPATH=config/ansible/roles/chinthe/filter_plugins /usr/bin/python3 -B - <<'PYTHON'
from chinthe_openings import chinthe_openings

for mode, expected in [("kernel", [("192.0.2.11", "8080")]), ("proxy", [])]:
    text = f'[cluster]\nseeds = []\n[[service]]\nlisten = ["*:80"]\nforward = "{mode}"\n'
    text += 'backend = [{ address = "192.0.2.11:8080" }, { address = "web.test:8080" }]\n'
    rules = chinthe_openings(text, [], [], [])["forwarded"]
    assert [(rule["destination"], rule["port"]) for rule in rules] == expected, rules
PYTHON
}

ansible_applies_a_changed_file_and_opens_its_ports() {
    local address
    sed -i 's/"0.0.0.0:80"/&, "0.0.0.0:8081", "0.0.0.0:8082-8083"/; $a [admin]\nnode_port = 7781' "$CLUSTER/chinthe.toml"
    printf '%s\n' '[all:vars]' 'chinthe_backend_ports=["2379-2380/tcp"]' 'chinthe_routers=["192.168.56.1"]' >"$WORK/ports.ini"
    run_playbook --check --diff
    grep -x '+node_port = 7781' "$WORK/ansible.log"
    has_file ha1 config/two-nodes.toml
    [[ $(on ha1 ufw show added) != *8082* ]]
    run_playbook --inventory inventory.ini --inventory "$WORK/ports.ini"
    on ha1 ufw show added | grep 'from 192.168.56.22 to any port 2379:2380 proto tcp'
    on ha1 ufw show added | grep 'from 192.168.56.1 to any port 179 proto tcp'
    on ha2 firewall-cmd --list-rich-rules | grep 'source address="192.168.56.21" port port="2379-2380" protocol="tcp"'
    on ha2 firewall-cmd --list-rich-rules | grep 'source address="192.168.56.1" port port="3784" protocol="udp"'
    for address in 192.168.56.2{1,2}; do
        get $address:8081
        get $address:8083
        get "$address:7781/metrics?" | grep -c ^chinthe_build_info
    done
    cp "$CLUSTER/chinthe.toml" "$WORK/accepted.toml"
}

ansible_leaves_no_file_that_is_invalid_or_refused() {
    local name
    sed -i 's/^interface = /interfaces = /' "$CLUSTER/chinthe.toml"
    fails run_playbook
    grep 'did you mean `interface`' "$WORK/ansible.log"
    for name in ha1 ha2; do has_file $name "$WORK/accepted.toml"; done

    sed 's/^interface = .*/interface = { ha1 = "eth1", ha2 = "eth7" }/' "$WORK/accepted.toml" >"$CLUSTER/chinthe.toml"
    fails run_playbook
    grep -A 20 'refused the new file' "$WORK/ansible.log" | grep eth7
    for name in ha1 ha2; do
        has_file $name "$WORK/accepted.toml"
        await on $name chinthe status
    done
    cp "$WORK/accepted.toml" "$CLUSTER/chinthe.toml"
}

ansible_stops_an_upgrade_at_the_first_node_that_fails() {
    dpkg-deb --raw-extract "$PACKAGES"/1/*.deb "$WORK/broken"
    sed -i 's/^Version: .*/&.broken/' "$WORK/broken/DEBIAN/control"
    cp /bin/false "$WORK/broken/usr/bin/chinthe"
    use_packages "$PACKAGES"/2/*.rpm
    dpkg-deb --build "$WORK/broken" "$CLUSTER/packages"
    fails run_playbook
    cmp /bin/false "$WORK/ha1/usr/bin/chinthe"
    cmp "$PACKAGES/1/chinthe" "$WORK/ha2/usr/bin/chinthe"
}

ansible_upgrades_both_packages_in_the_running_processes() {
    local name
    use_packages "$PACKAGES"/2/*.{deb,rpm}
    run_playbook
    for name in ha1 ha2; do
        cmp "$PACKAGES/2/chinthe" "$WORK/$name/usr/bin/chinthe"
        runs_installed_program $name
        on $name systemctl is-enabled chinthe
        # The script of the package has reloaded the unit. The role doesn't.
        has_logged $name info 'Reloaded chinthe'
    done
    [ "$(property ha1 MainPID && property ha2 MainPID)" = "$launchers" ]
}

ansible_adds_a_node_changes_the_secret_and_closes_old_ports() {
    local name
    echo 'ha3 ansible_host=192.168.56.23' >>"$CLUSTER/inventory.ini"
    sed 's/^ha2 = .*/&\nha3 = "192.168.56.23"/; s/ha2 = 100/&, ha3 = 99/' config/two-nodes.toml >"$CLUSTER/chinthe.toml"
    # No node gets the file while one is unreachable.
    fails run_playbook
    has_file ha1 "$WORK/accepted.toml"
    boot_with_ssh ha3 192.168.56.23
    # `doctor` prevents the start of a node whose port is in use.
    on ha3 systemctl start nginx
    fails run_playbook --limit ha3
    grep 'error .*:80.* in use by another program' "$WORK/ansible.log"
    on ha3 systemctl stop nginx
    "$PACKAGES/1/chinthe" secret >"$CLUSTER/secret"
    # The change of the secret also has to work with fewer forks than nodes.
    # The new file removes ports that the client has used.
    run_playbook --forks 1 --extra-vars "'{chinthe_clients: [192.168.56.0/30], chinthe_rotate_secret: true, chinthe_force: true}'"
    for name in ha1 ha2 ha3; do
        cmp "$CLUSTER/secret" "$WORK/$name/etc/chinthe/secret"
        has_file $name "$CLUSTER/chinthe.toml"
        await on $name chinthe status
    done
    is_filtered ha1 192.168.56.21 8083
    is_filtered ha2 192.168.56.22 8083
    # web1 is no client.
    for name in 192.168.56.2{1,2}; do
        get $name
        fails ip netns exec web1 curl --silent --noproxy '*' --max-time 1 "http://$name/"
    done
    # The operator's own rule stays, and firewalld has the same rules after a boot.
    on ha1 ufw show added | grep -x 'ufw allow 8081/tcp'
    diff <(on ha2 firewall-cmd --list-rich-rules | sort) <(on ha2 firewall-cmd --permanent --list-rich-rules | sort)
}

# ansible_loses_ha3 SED_SCRIPT: ha3 dies, and the operator edits inventory and file.
ansible_loses_ha3() {
    destroy ha3
    await on ha1 sh -c 'chinthe status | grep -E "^ha3 .* (dead|unreachable)"'
    sed -i "$1" "$CLUSTER"/{inventory.ini,chinthe.toml}
}

ansible_replaces_a_dead_node_at_another_address_and_removes_a_dead_node() {
    local name
    ansible_loses_ha3 's/192.168.56.23/192.168.56.24/'
    boot_with_ssh ha3 192.168.56.24
    run_playbook
    for name in ha1 ha2 ha3; do await on $name chinthe status; done
    # A backend changes while ha3 is off.
    ansible_loses_ha3 's/^name = "web2"/&\nweight = 2/'
    run_playbook --limit "'!ha3'"
    for name in ha1 ha2; do { on $name chinthe status || true; } | grep -E '^ +web2 .* up +2 '; done
    sed -i '/^ha3 /d; s/, ha3 = 99//; /^weight = 2$/d' "$CLUSTER"/{inventory.ini,chinthe.toml}
    run_playbook
    for name in ha1 ha2; do
        has_file $name config/two-nodes.toml
        await on $name chinthe status
    done
    [[ $(on ha1 ufw show added) != *192.168.56.2[34]* ]]
}

ansible_has_cost_the_client_no_request() {
    touch "$WORK/ansible.done"
    wait "$ansible_client"
    sort "$WORK/ansible-answers.log" | uniq -c
    [ "$(sort -u "$WORK/ansible-answers.log" | xargs)" = 'web1 web2' ]
}

ansible_has_installed_an_rpm_whose_removal_hands_the_vip_over() {
    on ha2 chinthe move vi_1 ha2
    await holds_vip ha2
    on ha2 env HOME=/root rpm --erase chinthe
    await holds_vip ha1
    has_only_files_of_operator ha2
}
