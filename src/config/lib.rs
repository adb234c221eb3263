//! The configuration file: one identical TOML file for every node, read into types that need no
//! further checks.
//!
//! ```text
//!   text ── file (reads it against the table in `options`) ── sections ── resolve ──> model::Config
//! ```
//!
//! Every mistake is reported with line, column and a hint. Values that differ between nodes are a
//! [`PerNode`]. A new option needs a row in `options.rs`, a field in its table's file in `model/`,
//! and the field's value in the file with the same name in `resolve/`.
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `errors` | errors with hints, the mistakes of a file with their positions, and text without control characters |
//! | `model` | the typed result: [`Config`] and its parts, and the words that options accept |
//! | `options` | the table of options |
//! | `file` | the reading of the text: syntax, single values, unknown and missing keys |
//! | `resolve` | the way from the sections to the typed result; mistakes that concern several options; warnings |
//! | `changes` | the digest, and the difference between two configurations |
//! | `documentation` | the example file, the reference and the JSON schema |
//! | `host` | all that reads the host: files, the secret, the node's identity, interfaces |
//! | `settings` | the part of the configuration that the core needs |

#[cfg(test)]
#[path = "../../tests/unit/skip.rs"]
mod skip;

mod errors;

mod model;

pub mod options;

mod file;

mod resolve;

mod changes;

mod documentation;

mod host;

mod settings;

pub use chinthe_model::{Balance, ProxyHeader};
pub use ipnet::IpNet;

pub use self::changes::{Difference, admin_listeners_digest, difference, digest, hex};
pub use self::documentation::{example, schema};
pub use self::errors::{
    APPLY_COMMAND, Confidential, ErrorReport, Excerpt, Failure, Invisible, Lint, Problem, Problems,
    did_you_mean, diff_command, is_control, list, printable, printable_lines, warnings,
};
pub use self::file::{
    accepts, duration_text, is_interface, is_name, parse_duration, parse_endpoint, parse_listen,
    parse_network,
};
pub use self::host::identity::identify;
pub use self::host::interfaces::interface_setting;
pub use self::host::load::{load, load_admin, load_opened};
pub use self::host::secret::{
    SECRET_FILE_VARIABLE, Secret, new_secret, next_secret_path, read_secret, read_secret_from,
    read_secrets, secret_path,
};
pub use self::host::text::{InvalidBytes, Text};
pub use self::host::{files, identity, interfaces, secret};
pub use self::model::{
    ADDRESS_OWNER, Access, Active, AddressSource, Admin, AgentCheck, Announce, Authorities,
    Backend, Check, CheckKind, ClientCertificate, Cluster, Config, ConnectionLog, Detail, Endpoint,
    Expect, Expected, Facility, Family, Forward, HELLO_TIMEOUT, HealthCheck, HealthCheckKind,
    HttpCheck, Identity, LARGEST_FILE, LARGEST_PEM_FILE, MAX_BACKENDS, MAX_CHECKS, MAX_NODES,
    MAX_RANGE_PORTS, MAX_ROUTES, MAX_SHARED_PORTS, MAX_SPREAD_PORTS, MAX_VIP_ADDRESSES, MAX_VIPS,
    Metrics, MysqlLogin, NameRoutes, Node, NodePort, Notify, OwnPorts, Pattern, PerNode, Protocol,
    Proxy, RequestedName, Right, Rights, Route, SampledClient, ServedPorts, Service, SharedPort,
    SpreadBy, Step, TUNNEL, Timeouts, TlsOptions, Token, Track, Transport, Vip, VipAddress, Vrrp,
    choose_by_name, includes, is_admitted, is_name_covered, name_key, name_keys_for,
};
pub use self::resolve::parse;
pub use self::settings::{configured_voters, core_settings, path_check_settings};

/// The configuration file of a command without `--config`.
pub const CONFIG_FILE: &str = "/etc/chinthe/chinthe.toml";
