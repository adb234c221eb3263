//! What distinguishes two configurations: the digest that nodes compare, and the difference that a
//! reload reports.
//!
//! Both are made from the options that the file sets to other values than their defaults, so a new
//! option needs no code here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use sha2::{Digest, Sha256};

use crate::file::default_scalar;
use crate::model::{Config, Identity, ValueKey, ValueText};
use crate::options::{self as key, AppliedBy, Kind, SETTINGS, Setting};

/// Options that may differ between nodes, and are not part of the digest. Two nodes on one host
/// need their own `listen` and `socket`.
const NODE_SPECIFIC: [&str; 4] = [
    key::CLUSTER_SEEDS.setting.path,
    key::CLUSTER_SECRET_FILE.setting.path,
    key::ADMIN_LISTEN.setting.path,
    key::ADMIN_SOCKET.setting.path,
];

/// Former defaults. The digest leaves them out like the present ones, so that a file has the same
/// digest in each version.
const FORMER_DEFAULTS: [(&str, &str); 4] = [
    (key::VIP_DRAIN_TIMEOUT.setting.path, "5m"),
    (key::SERVICE_DRAIN_TIMEOUT.setting.path, "5m"),
    (key::SERVICE_TIMEOUT_CLIENT.setting.path, "50s"),
    (key::SERVICE_TIMEOUT_SERVER.setting.path, "50s"),
];

/// The options of one of two configurations that are compared.
struct Compared<'a>(BTreeMap<ValueKey<'a>, ValueText<'a>>);

impl<'a> Compared<'a> {
    /// Leaves out the many backends that are the same in both configurations.
    fn of(configs: [&'a Config; 2]) -> [Self; 2] {
        let [before, after] = configs.map(|config| {
            let options = config.values.iter();
            let options = options.map(|(key, value)| (key.owner, key.path, key.part, value.exact));
            options.collect::<BTreeSet<_>>()
        });
        let differing = before.symmetric_difference(&after);
        let changed: BTreeSet<_> = differing.map(|(owner, ..)| *owner).collect();
        configs.map(|config| {
            let all = config.values.iter().chain(config.effective_values.iter());
            let needed =
                all.filter(|(key, _)| !key.owner.contains('/') || changed.contains(key.owner));
            Self(needed.collect())
        })
    }

    /// The names of the tables `table`: of all VIPs, all services, …
    fn names(&self, table: &str) -> BTreeSet<&'a str> {
        let is_name = |key: &&ValueKey<'_>| key.path.strip_prefix(table) == Some(".name");
        self.0.keys().filter(is_name).map(|key| key.owner).collect()
    }

    /// The values of an option that apply to this node, where the option can have a value per node.
    fn own(&self, option: &ValueKey<'_>, me: &Identity) -> Vec<(&str, &str)> {
        let of_option = self
            .0
            .iter()
            .filter(|(key, _)| (key.path, key.owner) == (option.path, option.owner));
        let (all, named): (Vec<_>, Vec<_>) = of_option
            .map(|(key, value)| (key.part, value.exact))
            .partition(|(part, _)| part.is_empty());
        // An entry of `cluster.nodes` also applies if it has this node's address.
        let address = me.address.to_string();
        let own: Vec<_> = named
            .into_iter()
            .filter(|(part, value)| *part == me.name || *value == address)
            .collect();
        if own.is_empty() { all } else { own }
    }

    /// The value of an option for a list of changes. That is the default if the file doesn't set it.
    fn shown(&self, option: &ValueKey<'_>) -> String {
        let of_all_nodes = ValueKey {
            part: "",
            ..*option
        };
        let is_per_node = option.part != ValueKey::SERVER_CHECK;
        let inherited = || self.0.get(&of_all_nodes).filter(|_| is_per_node);
        if let Some(value) = self.0.get(option).or_else(inherited) {
            return value.shown.to_owned();
        }
        let default = option.setting().and_then(default_scalar);
        default.map_or_else(|| "none".to_owned(), |value| value.to_string())
    }

    /// Where a VIP, service or backend is, such as ` at 192.0.2.11:80`. Empty for other tables.
    fn location(&self, table: &str, name: &str) -> String {
        let options = [
            key::VIP_ADDRESS.setting,
            key::SERVICE_LISTEN.setting,
            key::SERVICE_BACKEND_ADDRESS.setting,
        ];
        let Some(option) = options.iter().find(|option| option.table() == table) else {
            return String::new();
        };
        let first = ValueKey {
            path: option.path,
            owner: name,
            part: "",
        };
        let values: Vec<_> = self
            .0
            .range(first..)
            .take_while(|(key, _)| key.path == option.path && key.owner == name)
            .map(|(_, value)| value.shown)
            .collect();
        if values.is_empty() {
            return String::new();
        }
        format!(" at {}", values.join(", "))
    }
}

impl ValueKey<'_> {
    /// The path of the innermost table around the option: `cluster`, `vip`, `service`,
    /// `service.backend`. The owner of a backend's option is `SERVICE/BACKEND`, so the number of
    /// names is the depth of the table.
    fn table(&self) -> &'static str {
        if self.path.starts_with("admin.token.") {
            return key::ADMIN_TOKEN.setting.path;
        }
        let depth = self.owner.split('/').count();
        let end = self
            .path
            .match_indices('.')
            .nth(depth - 1)
            .map_or(self.path.len(), |(at, _)| at);
        &self.path[..end]
    }

    fn setting(&self) -> Option<&'static Setting> {
        let mut settings = SETTINGS.iter();
        settings
            .find(|setting| setting.path == self.path)
            .map(|setting| &**setting)
    }

    /// The change of this option, such as `web/web1: weight 1 -> 5`.
    fn describe(&self, before: &Compared<'_>, after: &Compared<'_>) -> String {
        let Self { path, owner, part } = self;
        let option = if owner.is_empty() {
            (*path).to_owned()
        } else if *part == Self::SERVER_CHECK && *path == key::CHECK_COMMAND.setting.path {
            format!("{owner}: test")
        } else {
            format!("{owner}: {}", &path[self.table().len() + 1..])
        };
        let is_address = *path == key::VIP_ADDRESS.setting.path;
        let is_per_node = self
            .setting()
            .is_some_and(|setting| matches!(setting.kind, Kind::PerNode(_) | Kind::ByNode(_)));
        let old = before.shown(self);
        let new = after.shown(self);
        if is_address && !before.0.contains_key(self) {
            format!("{option} {new} added")
        } else if is_address && !after.0.contains_key(self) {
            format!("{option} {old} removed")
        } else if is_per_node && !part.is_empty() {
            format!("{option}.{part} {old} -> {new}")
        } else {
            format!("{option} {old} -> {new}")
        }
    }

    fn needs_restart(&self, before: &Compared<'_>, after: &Compared<'_>, me: &Identity) -> bool {
        match self.setting().map(|setting| (setting.change, setting.kind)) {
            Some((AppliedBy::Restart, Kind::PerNode(_) | Kind::ByNode(_))) => {
                before.own(self, me) != after.own(self, me)
            }
            Some((change, _)) => change == AppliedBy::Restart,
            None => false,
        }
    }
}

/// SHA-256 over all options except those that may differ between nodes: `seeds`, `secret_file`,
/// `admin.listen` and `admin.socket`.
///
/// The order of checks and of backends counts, because nodes with the same digest exchange their
/// results by position.
pub fn digest(config: &Config) -> [u8; 32] {
    let mut orders: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    orders.insert(
        None,
        config.checks.iter().map(|check| &*check.name).collect(),
    );
    for service in &config.services {
        orders.insert(
            Some(&service.name),
            service
                .backends
                .iter()
                .map(|backend| &*backend.name)
                .collect(),
        );
    }
    let mut text = config.values.lines(|key, exact| {
        !NODE_SPECIFIC.contains(&key.path) && !FORMER_DEFAULTS.contains(&(key.path, exact))
    });
    // Like an option with its default, the order by name has no line.
    for (service, names) in orders.iter().filter(|(_, names)| !names.is_sorted()) {
        writeln!(
            text,
            "order {:?} {:?}",
            service.unwrap_or_default(),
            names.join(" ")
        )
        .expect("writing to a String can't fail");
    }
    Sha256::digest(text).into()
}

/// A short digest of `admin.listen` and `admin.socket`, which [`digest`] leaves out.
pub fn admin_listeners_digest(config: &Config) -> String {
    let lines = (config.values)
        .lines(|key, _| key.path.starts_with("admin.") && NODE_SPECIFIC.contains(&key.path));
    hex(&Sha256::digest(lines)[..8])
}

/// Bytes in hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The difference between two configurations, for the report of a reload.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Difference {
    /// The changes that only a new daemon applies.
    pub needs_restart: Vec<String>,
    /// All other changes. Each has the old and the new value, unless these can be secret.
    pub changed: Vec<String>,
}

impl Difference {
    /// All changes as the lines of a list, those that need a new daemon first.
    pub fn into_list(self) -> Vec<String> {
        [self.needs_restart, self.changed].concat()
    }
}

/// Compares two configurations as the node `me` sees them. The order of tables in the file doesn't
/// matter.
pub fn difference(before: &Config, after: &Config, me: &Identity) -> Difference {
    let mut found = Difference::default();
    let file_tokens = before.admin.file_token().zip(after.admin.file_token());
    if file_tokens.is_some_and(|(old, new)| old != new) {
        found
            .changed
            .push("admin.token_file has another token".into());
    }
    let [before, after] = &Compared::of([before, after]);
    let mut in_both = BTreeMap::new();
    // Whether a named table is in both configurations. Tables that exist once always are.
    let mut is_in_both = |table: &'static str, name: &str| {
        let names = || &before.names(table) & &after.names(table);
        name.is_empty() || in_both.entry(table).or_insert_with(names).contains(name)
    };
    for table in ["admin.token", "vip", "check", "service", "service.backend"] {
        let old = before.names(table);
        let new = after.names(table);
        let added = new.difference(&old).map(|name| (*name, "added", after));
        let removed = old.difference(&new).map(|name| (*name, "removed", before));
        for (name, how, values) in added.chain(removed) {
            let service = name.split_once('/').map(|(service, _)| service);
            if service.is_none_or(|service| is_in_both("service", service)) {
                let kind = table.rsplit('.').next().unwrap_or(table);
                let location = values.location(table, name);
                found.changed.push(format!("{kind} {name} {how}{location}"));
            }
        }
    }
    for key in before
        .0
        .keys()
        .chain(after.0.keys())
        .collect::<BTreeSet<_>>()
    {
        if before.0.get(key) == after.0.get(key) || !is_in_both(key.table(), key.owner) {
            continue;
        }
        let change = key.describe(before, after);
        if key.needs_restart(before, after, me) {
            found.needs_restart.push(change);
        } else {
            found.changed.push(change);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::{example, parse};

    const FILE: &str = r#"
[cluster]
name = "myweb"
seeds = []
[cluster.nodes]
ha1 = "192.0.2.1"
ha2 = "192.0.2.2"
[[check]]
name = "disk"
command = ["true"]
[[vip]]
name = "vi_1"
address = "192.0.2.69/24"
interface = { ha1 = "eth1", ha2 = "eth2" }
track = [{ service = "web", weight = 2 }, { check = "disk", weight = -10 }]
[[vip]]
name = "vi_2"
address = "192.0.2.70"
interface = "eth1"
[[service]]
name = "web"
listen = ["*:80"]
[[service.backend]]
name = "web1"
address = "192.0.2.11:80"
[[service]]
name = "mail"
listen = ["*:25"]
"#;

    fn config(text: &str) -> Config {
        parse(text, "test.toml")
            .unwrap_or_else(|problems| panic!("{problems}"))
            .0
    }

    fn digest_of(text: &str) -> [u8; 32] {
        digest(&config(text))
    }

    /// The difference on ha1 after a replacement in `FILE`.
    fn difference_after(from: &str, to: &str) -> Difference {
        let me = Identity {
            name: "ha1".into(),
            address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        };
        assert!(FILE.contains(from), "{from}");
        difference(&config(FILE), &config(&FILE.replacen(from, to, 1)), &me)
    }

    #[test]
    fn seeds_secret_and_admin_listeners_are_not_part_of_the_digest() {
        let text = example();
        let other = text
            .replace(
                "seeds = [\"192.168.56.21\", \"192.168.56.22\"]",
                "seeds = [\"ha1\"]",
            )
            .replace("/etc/chinthe/secret\"", "/tmp/secret\"")
            .replace("127.0.0.1:7781", "127.0.0.1:7791")
            .replace("/run/chinthe/admin.sock", "");
        assert_ne!(text, other);
        assert_eq!(digest_of(&text), digest_of(&other));
    }

    #[test]
    fn all_other_options_are_part_of_the_digest() {
        let text = example();
        for (from, to) in [
            ("weight = 1", "weight = 2"),
            ("192.168.56.69/24", "192.168.56.70/24"),
            ("fall = 3", "fall = 4"),
            ("ha1 = \"192.168.56.21\"", "ha1 = \"192.168.56.23\""),
            ("0.0.0.0:80", "0.0.0.0:81"),
            ("queue = \"5s\"", "queue = \"5s\", client = \"1h\""),
            ("detail = \"full\"", "detail = \"holder\""),
            ("haproxy_compat = false", "haproxy_compat = true"),
            ("backlog = 4096", "backlog = 4095"),
            ("# max_connections", "max_connections"),
            ("# node_port", "node_port"),
            ("# token_file", "token_file"),
        ] {
            assert_ne!(
                digest_of(&text),
                digest_of(&text.replace(from, to)),
                "{from} -> {to}"
            );
        }
    }

    #[test]
    fn the_order_of_backends_and_of_checks_is_part_of_the_digest() {
        for (table, option) in [
            ("service.backend", "address = '192.0.2.1:80'"),
            ("check", "command = ['true']"),
        ] {
            let digest = |[first, second]: [&str; 2]| {
                let entry = |name| format!("[[{table}]]\nname = '{name}'\n{option}\n");
                digest_of(&format!("{FILE}{}{}", entry(first), entry(second)))
            };
            assert_ne!(digest(["x", "y"]), digest(["y", "x"]), "{table}");
        }
    }

    #[test]
    fn order_and_spelling_do_not_change_the_digest() {
        assert_eq!(
            digest_of(
                "[cluster]\nname = \"a\"\nseeds = []\n[[service]]\nname = \"s\"\nlisten = [\"*:80\"]\n"
            ),
            digest_of(
                "[[service]]\nlisten = ['0.0.0.0:80']\nname = 's'\ntimeout.client = '50000ms'\n[cluster]\nseeds = []\nname = 'a'\n"
            ),
        );
    }

    #[test]
    fn the_idle_timeouts_of_udp_change_from_its_own_defaults() {
        let udp = |more: &str| config(&format!("{FILE}protocol = 'udp'\n{more}"));
        let me = Identity {
            name: "ha1".into(),
            address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        };
        let after = udp("timeout = { client = '50s', server = '1h' }");
        assert_eq!(
            difference(&udp(""), &after, &me).changed,
            ["mail: timeout.server 50s -> 1h"]
        );
    }

    #[test]
    fn a_former_default_is_a_change_but_leaves_the_digest() {
        for (from, changed) in [
            ("\"*:80\"]", "web: drain_timeout none -> 5m"),
            ("interface = \"eth1\"", "vi_2: drain_timeout none -> 5m"),
        ] {
            let to = format!("{from}\ndrain_timeout = '300s'");
            assert_eq!(digest_of(&FILE.replacen(from, &to, 1)), digest_of(FILE));
            assert_eq!(difference_after(from, &to).changed, [changed]);
        }
    }

    #[test]
    fn a_reload_applies_most_changes_and_names_them() {
        for (from, to, changed) in [
            (
                "seeds = []",
                "seeds = [\"192.0.2.1\"]",
                "cluster.seeds [] -> [192.0.2.1:7780]",
            ),
            (
                "ha2 = \"192.0.2.2\"",
                "ha3 = \"192.0.2.3\"",
                "cluster.nodes.ha2 192.0.2.2 -> none, cluster.nodes.ha3 none -> 192.0.2.3",
            ),
            (
                "weight = 2",
                "weight = 3",
                "vi_1: track [{ service = web, weight = 2 }, { check = disk, weight = -10 }] -> [{ service = web, weight = 3 }, { check = disk, weight = -10 }]",
            ),
            (
                "interface = \"eth1\"",
                "interface = \"eth1\"\npriority = 90",
                "vi_2: priority 100 -> 90",
            ),
            (
                "ha2 = \"eth2\"",
                "ha2 = \"eth3\"",
                "vi_1: interface.ha2 eth2 -> eth3",
            ),
            (
                "\"web1\"",
                "\"web2\"",
                "backend web/web2 added at 192.0.2.11:80, backend web/web1 removed at 192.0.2.11:80",
            ),
            (
                "name = \"mail\"",
                "name = \"smtp\"",
                "service smtp added at [0.0.0.0:25], service mail removed at [0.0.0.0:25]",
            ),
            (
                "192.0.2.69",
                "192.0.2.68",
                "vi_1: address 192.0.2.68/24 added, vi_1: address 192.0.2.69/24 removed",
            ),
            (
                "2.69/24",
                "2.69/25",
                "vi_1: address 192.0.2.69/24 -> 192.0.2.69/25",
            ),
            (
                "ha1 = \"eth1\"",
                "ha1 = \"eth0\"",
                "vi_1: interface.ha1 eth1 -> eth0",
            ),
            (
                "name = \"vi_2\"",
                "name = \"vi_3\"",
                "vip vi_3 added at 192.0.2.70, vip vi_2 removed at 192.0.2.70",
            ),
            ("*:80", "*:81", "web: listen [0.0.0.0:80] -> [0.0.0.0:81]"),
            (
                "192.0.2.11:80",
                "192.0.2.12:80",
                "web/web1: address 192.0.2.11:80 -> 192.0.2.12:80",
            ),
            (
                "2.11:80\"",
                "2.11:80\"\nweight = 5",
                "web/web1: weight 1 -> 5",
            ),
            (
                "*:80\"]",
                "*:80\"]\ncheck = { fall = 5 }",
                "web: check.fall 3 -> 5",
            ),
            (
                "*:80\"]",
                "*:80\"]\ntimeout = { client = \"9s\" }",
                "web: timeout.client 1h -> 9s",
            ),
            (
                "*:80\"]",
                "*:80\"]\ntimeout = { client = \"1h\", server = \"50s\" }",
                "web: timeout.server 1h -> 50s",
            ),
            (
                "[\"true\"]",
                "[\"false\"]",
                "disk: command (not shown) -> (not shown)",
            ),
            (
                "command = [\"true\"]",
                "type = \"tcp\"\nport = 80",
                "disk: command (not shown) -> none, disk: test none -> { port = 80 }",
            ),
            (
                "[[check]]",
                "[metrics]\ndetail = \"holder\"\n[[check]]",
                "metrics.detail full -> holder",
            ),
            (
                "address = \"192.0.2.70\"",
                "addresses = [\"192.0.2.70\"]",
                "",
            ),
        ] {
            let found = difference_after(from, to);
            assert_eq!(
                (found.needs_restart, found.changed.join(", ")),
                (Vec::new(), changed.to_owned())
            );
        }
    }

    #[test]
    fn changes_that_need_a_restart_are_named() {
        for (from, to, setting) in [
            ("\"myweb\"", "\"other\"", "cluster.name myweb -> other"),
            (
                "ha1 = \"192.0.2.1\"",
                "ha1 = \"192.0.2.3\"",
                "cluster.nodes.ha1 192.0.2.1 -> 192.0.2.3",
            ),
            (
                "ha1 = \"192.0.2.1\"",
                "ha7 = \"192.0.2.1\"",
                "cluster.nodes.ha1 192.0.2.1 -> none, cluster.nodes.ha7 none -> 192.0.2.1",
            ),
            (
                "seeds = []",
                "seeds = []\nquorum = \"majority\"",
                "cluster.quorum none -> majority",
            ),
            (
                "[[check]]",
                "[admin]\nlisten = \"\"\n[[check]]",
                "admin.listen 127.0.0.1:7781 -> none",
            ),
            (
                "[[check]]",
                "[proxy]\nworkers = 3\n[[check]]",
                "proxy.workers none -> 3",
            ),
        ] {
            assert_eq!(difference_after(from, to).needs_restart.join(", "), setting);
        }
    }

    #[test]
    fn no_change_shows_a_text_that_can_be_a_password() {
        for (line, addition) in [
            (
                "interface = \"eth1\"",
                "vrrp = { vrid = 1, auth_pass = 'hush' }",
            ),
            ("*:80\"]", "check = { type = 'http', path = '/?key=hush' }"),
            ("*:80\"]", "check = { steps = [{ send = 'AUTH hush' }] }"),
            (
                "*:80\"]",
                "check = { type = 'exec', command = ['login', 'hush'] }",
            ),
            ("2.11:80\"", "check = { steps = [{ send = 'AUTH hush' }] }"),
        ] {
            let changes = difference_after(line, &format!("{line}\n{addition}")).into_list();
            let text = changes.join("\n");
            assert!(
                text.contains("(not shown)") && !text.contains("hush"),
                "{text}"
            );
        }
    }

    #[test]
    fn the_order_of_tables_is_no_difference() {
        let (head, rest) = FILE.split_at(FILE.find("[[vip]]").expect("it has VIPs"));
        let (first, rest) = rest.split_at(rest.rfind("[[vip]]").expect("it has two"));
        let (second, tail) = rest.split_at(rest.find("[[service]]").expect("it has services"));
        let other = format!("{head}{second}{first}{tail}");
        assert_ne!(config(&other), config(FILE));
        assert_eq!(difference_after(FILE, &other), Difference::default());
    }
}
