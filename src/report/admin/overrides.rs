//! Operator overrides as JSON: the request for one, and the list of those in force.
//!
//! Requests are read strictly: an unknown field is an error, because a misspelled one would change
//! something else than the operator meant. The list is read leniently: newer nodes may add fields.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::status::list;
use crate::status::schemas::{DateTime, Warning, Word};
use chinthe_config::{
    Failure, IpNet, duration_text, is_control, is_name, parse_duration, parse_network,
};
use chinthe_core::{
    AdminState, MAX_OVERRIDE_DURATION, MAX_OVERRIDE_TEXT, MAX_OWNER_LABEL, OverrideTarget,
    OverrideValue,
};
use chinthe_wire::member_id;

const MIN_DURATION: Duration = Duration::from_secs(1);

/// The highest weight of a backend, as in the configuration.
const MAX_WEIGHT: u16 = 256;

/// Stands for all services in place of a service's name.
const ALL_SERVICES: &str = "*";

/// An operator's request for an override.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverrideRequest {
    /// The backend, node, VIP or client.
    pub target: OverrideTarget,
    /// A state, a weight, or both; for a VIP, a holder; for a client, whether it is blocked; for an
    /// address, also whether its backend has it.
    pub settings: Vec<OverrideSetting>,
    /// Further backends and addresses, whose weights change at the same moment.
    pub further_weights: Vec<(OverrideTarget, Option<u16>)>,
    /// Reply only when the change has had its effect, as with `--wait`.
    pub wait: bool,
    /// Only judge the request, and change nothing.
    pub dry_run: bool,
    /// How long the override lasts. Without a duration it lasts until the next one replaces it.
    pub duration: Option<Duration>,
    /// For the drain or maintenance of a backend: the time after which its connections are closed.
    pub close_after: Option<Duration>,
    /// Carry the request out although the node finds it harmful, and end the overrides of all owners.
    pub force: bool,
    /// Why the operator sets the override.
    pub reason: Option<String>,
    /// The label of the owner, instead of the caller's default one.
    pub owner: Option<String>,
}

/// One overridden setting. In JSON it is a field with the variant's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OverrideSetting {
    /// The state of a backend or a node.
    State(#[schemars(with = "Word<AdminState>")] AdminState),
    /// The weight of a backend; `None` is the configured one.
    Weight(Option<u16>),
    /// The name of the node that holds a VIP whenever it can; `None` is the node with the highest
    /// priority.
    Holder(Option<String>),
    /// Whether a client is refused.
    Blocked(bool),
    /// Whether a backend with `register` has the address.
    Registered(bool),
    /// The backend is the writer of its service. Always `true`.
    Writer(bool),
}

impl OverrideReply {
    /// The `requested` target, with the port that the node has chosen for an address without one.
    pub fn completed<'a>(&'a self, requested: &'a OverrideTarget) -> &'a OverrideTarget {
        let is_completion = |target: &&OverrideTarget| {
            let mut bare = (*target).clone();
            if let OverrideTarget::Address { address, .. } = &mut bare {
                address.set_port(0);
            }
            bare == *requested
        };
        let mut targets = self.overrides.entries.iter().map(|entry| &entry.target);
        targets.find(is_completion).unwrap_or(requested)
    }

    /// Whether an override of any owner keeps the target out of service.
    pub fn keeps_out(&self) -> bool {
        self.overrides.entries.iter().any(OverrideEntry::keeps_out)
    }
}

/// The overrides in force.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OverrideList {
    /// The overrides, at most one for each owner and setting of a target.
    #[serde(rename = "overrides")]
    pub entries: Vec<OverrideEntry>,
}

/// The reply to a request for an override.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OverrideReply {
    /// The overrides of the same target after the change.
    #[serde(flatten)]
    pub overrides: OverrideList,
    /// The owner that the node has taken the request from. `None` for a weight and a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// For a block: how many connections it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<u64>,
    /// Where the override may be missing, and which overrides of other owners remain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<Warning>")]
    pub warnings: Vec<Failure>,
}

/// One override in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OverrideEntry {
    /// The backend, node, VIP or client.
    #[serde(
        serialize_with = "serialize_target",
        deserialize_with = "deserialize_target"
    )]
    #[schemars(with = "TargetJson")]
    pub target: OverrideTarget,
    /// The overridden setting.
    #[serde(flatten)]
    pub setting: OverrideSetting,
    /// When the operator set the override.
    #[schemars(with = "DateTime")]
    pub since: Timestamp,
    /// When the override ends by itself.
    #[schemars(with = "Option<DateTime>")]
    pub expires: Option<Timestamp>,
    /// The time after which the backend's connections are closed, such as `2m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub close_after: Option<String>,
    /// The node that received the request.
    pub by: String,
    /// The owner of a drain, a maintenance or a block, such as `socket:alice` or `token:deploy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The operator, such as `alice (user 0 over the socket)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// Why the operator has set the override.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl OverrideEntry {
    /// Whether the entry takes a backend or node out, or blocks a client.
    pub const fn keeps_out(&self) -> bool {
        matches!(
            self.setting,
            OverrideSetting::State(AdminState::Drain | AdminState::Maint)
                | OverrideSetting::Blocked(true)
        )
    }

    /// The setting, and when it closes connections.
    pub fn setting_text(&self) -> String {
        format!(
            "{}{}",
            self.setting,
            list(", close after ", &self.close_after, "")
        )
    }
}

impl OverrideRequest {
    /// A request without any option.
    pub fn new(target: OverrideTarget, setting: OverrideSetting) -> Self {
        Self {
            target,
            settings: vec![setting],
            further_weights: Vec::new(),
            wait: false,
            dry_run: false,
            duration: None,
            close_after: None,
            force: false,
            reason: None,
            owner: None,
        }
    }

    /// All that the request changes.
    pub fn targets(&self) -> impl Iterator<Item = &OverrideTarget> {
        let further = self.further_weights.iter().map(|(target, _)| target);
        std::iter::once(&self.target).chain(further)
    }

    /// Whether the request adds or removes an address.
    pub fn is_registration(&self) -> bool {
        (self.settings.iter()).any(|one| matches!(one, OverrideSetting::Registered(_)))
    }

    /// Reads and validates the JSON body of a `POST`. The error says why the request is invalid.
    pub fn parse(body: &[u8]) -> Result<Self, String> {
        let json: RequestJson = serde_json::from_slice(body).map_err(|error| error.to_string())?;
        let duration = json
            .duration
            .as_deref()
            .map(parse_override_duration)
            .transpose();
        let state = json.state.map(OverrideSetting::State);
        let weight = json.weight.map(OverrideSetting::Weight);
        let holder = json.holder.map(OverrideSetting::Holder);
        let blocked = json.blocked.map(OverrideSetting::Blocked);
        let registered = json.registered.map(OverrideSetting::Registered);
        let writer = json.writer.map(OverrideSetting::Writer);
        let settings = [state, weight, holder, blocked, registered, writer].into_iter();
        let mut settings: Vec<_> = settings.flatten().collect();
        let weights = json
            .weights
            .iter()
            .map(|one| Ok((parse_backend(&one.backend)?, one.weight)));
        let mut further_weights = weights.collect::<Result<Vec<_>, String>>()?;
        let target = match json.target {
            Some(target) if further_weights.is_empty() => target.parse()?,
            None if further_weights.is_empty() => return Err("missing field `target`".into()),
            None if settings.is_empty() => {
                let (target, weight) = further_weights.remove(0);
                settings.push(OverrideSetting::Weight(weight));
                target
            }
            _ => return Err("`weights` excludes `target` and its settings".into()),
        };
        let request = Self {
            target,
            settings,
            further_weights,
            wait: json.wait,
            dry_run: json.dry_run,
            close_after: (json
                .close_after
                .as_deref()
                .map(parse_close_after)
                .transpose())
            .map_err(|error| format!("`close_after`: {error}"))?,
            force: json.force,
            reason: (json.reason.as_deref().map(parse_reason).transpose())
                .map_err(|error| format!("`reason`: {error}"))?
                .filter(|reason| !reason.is_empty()),
            owner: (json.owner.as_deref().map(parse_owner).transpose())
                .map_err(|error| format!("`owner`: {error}"))?,

            duration: duration.map_err(|error| format!("`for`: {error}"))?,
        };
        request.validate()?;
        Ok(request)
    }

    /// Whether the request sets or ends a drain, a maintenance or a block.
    pub fn has_owner(&self) -> bool {
        (self.settings.iter()).any(|setting| OverrideValue::from(setting).kind().has_owner())
    }

    /// Fails with the reason if no node could carry the request out.
    pub fn validate(&self) -> Result<(), String> {
        let invalid = |why: &str| Err(why.to_owned());
        if self.settings.is_empty() {
            return match self.target {
                OverrideTarget::Vip { .. } => invalid("a VIP needs a `holder`"),
                OverrideTarget::Client { .. } => invalid("a client needs `blocked`"),
                _ => invalid("`state` or `weight` is missing"),
            };
        }
        if self.owner.is_some() && !self.has_owner() {
            return invalid("a weight, a move, a switch and an added address have no `owner`");
        }
        let mut seen = BTreeSet::new();
        if let Some(twice) = self.targets().find(|target| !seen.insert(*target)) {
            return invalid(&format!("`{}` has two weights", target_text(twice)));
        }
        let further = self.further_weights.iter().map(|(_, weight)| *weight);
        let own = self.settings.iter().filter_map(|setting| match setting {
            OverrideSetting::Weight(weight) => Some(*weight),
            _ => None,
        });
        if let Some(weight) = own
            .chain(further)
            .flatten()
            .find(|weight| *weight > MAX_WEIGHT)
        {
            return invalid(&format!(
                "weight {weight} is out of range: use 0 to {MAX_WEIGHT}"
            ));
        }
        for setting in &self.settings {
            match (setting, &self.target) {
                (OverrideSetting::Blocked(false), _) if self.duration.is_some() => {
                    return invalid("the end of a block has no duration");
                }
                (OverrideSetting::Blocked(_), OverrideTarget::Client { .. }) => {}
                (_, OverrideTarget::Client { .. }) => {
                    return invalid("a client has only `blocked`");
                }
                (OverrideSetting::Blocked(_), _) => return invalid("only a client has `blocked`"),
                (OverrideSetting::Holder(Some(node)), OverrideTarget::Vip { .. }) => {
                    check_name("node", node)?;
                }
                (OverrideSetting::Holder(None), OverrideTarget::Vip { .. }) => {}
                (_, OverrideTarget::Vip { .. }) => return invalid("a VIP has only a `holder`"),
                (OverrideSetting::Holder(_), _) => return invalid("only a VIP has a `holder`"),
                (OverrideSetting::Weight(_), OverrideTarget::Node { .. }) => {
                    return invalid("a node has no weight");
                }
                (OverrideSetting::Registered(_), OverrideTarget::Address { .. }) => {
                    if self.settings.len() > 1 || self.duration.is_some() {
                        return invalid("`registered` excludes `for` and other settings");
                    }
                }
                (OverrideSetting::Registered(_), _) => {
                    return invalid("only `SERVICE/BACKEND/ADDRESS` can be added and removed");
                }
                (OverrideSetting::Writer(true), OverrideTarget::Backend { .. }) => {
                    if self.settings.len() > 1 || self.duration.is_some() {
                        return invalid("`writer` excludes `for` and other settings");
                    }
                }
                (OverrideSetting::Writer(true), _) => {
                    return invalid("only `SERVICE/BACKEND` can be the writer");
                }
                (OverrideSetting::Writer(false), _) => {
                    return invalid("`writer` has to be `true`: name the next writer");
                }
                (OverrideSetting::State(_) | OverrideSetting::Weight(_), _) => {}
            }
        }
        let Some(close_after) = self.close_after else {
            return Ok(());
        };
        let is_out = |setting: &OverrideSetting| matches!(setting, OverrideSetting::State(state) if *state != AdminState::Ready);
        if matches!(self.target, OverrideTarget::Node { .. }) || !self.settings.iter().any(is_out) {
            invalid("only the drain or maintenance of a backend can close connections")
        } else if self
            .duration
            .is_some_and(|duration| duration <= close_after)
        {
            invalid("the override would end before it closes a connection")
        } else {
            Ok(())
        }
    }

    /// The request as the JSON body of a `POST`.
    pub fn to_json(&self) -> String {
        let mut json = RequestJson {
            target: Some((&self.target).into()),
            weights: Vec::new(),
            registered: None,
            writer: None,
            wait: self.wait,
            dry_run: self.dry_run,
            state: None,
            weight: None,
            holder: None,
            blocked: None,
            close_after: self.close_after.map(duration_text),
            duration: self.duration.map(duration_text),
            force: self.force,
            reason: self.reason.clone(),
            owner: self.owner.clone(),
        };
        for setting in &self.settings {
            match setting {
                OverrideSetting::State(state) => json.state = Some(*state),
                OverrideSetting::Weight(weight) => json.weight = Some(*weight),
                OverrideSetting::Holder(holder) => json.holder = Some(holder.clone()),
                OverrideSetting::Blocked(blocked) => json.blocked = Some(*blocked),
                OverrideSetting::Registered(is_added) => json.registered = Some(*is_added),
                OverrideSetting::Writer(is_writer) => json.writer = Some(*is_writer),
            }
        }
        if !self.further_weights.is_empty() {
            let first = (self.target.clone(), json.weight.take().flatten());
            let all = std::iter::once(&first).chain(&self.further_weights);
            json.weights = all
                .map(|(target, weight)| WeightJson {
                    backend: target_text(target),
                    weight: *weight,
                })
                .collect();
            json.target = None;
        }
        serde_json::to_string(&json).expect("text and numbers can be written as JSON")
    }
}

/// Reads the duration of an override, such as `30m`.
pub fn parse_override_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text, MIN_DURATION, MAX_OVERRIDE_DURATION)
}

/// Reads the time after which the connections of a backend are closed. It may be `0s`.
pub fn parse_close_after(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::ZERO, MAX_OVERRIDE_DURATION)
}

/// Reads the reason of an override: one short line.
pub fn parse_reason(text: &str) -> Result<String, String> {
    parse_line(text, MAX_OVERRIDE_TEXT)
}

/// Reads the label of an owner. An empty one is refused, because it is usually an unset variable.
pub fn parse_owner(text: &str) -> Result<String, String> {
    Some(parse_line(text, MAX_OWNER_LABEL)?)
        .filter(|label| !label.is_empty())
        .ok_or_else(|| "it is empty".into())
}

fn parse_line(text: &str, limit: usize) -> Result<String, String> {
    let text = text.trim();
    if text.len() > limit {
        Err(format!(
            "it has {} bytes, and the limit is {limit}",
            text.len()
        ))
    } else if text.contains(is_control) {
        Err("it has a line break or another control character".into())
    } else {
        Ok(text.to_owned())
    }
}

/// A change. It has `target` with its settings, or else `weights`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[allow(
    clippy::option_option,
    reason = "`null` means the default, a missing field means no change"
)]
pub(super) struct RequestJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<TargetJson>,
    /// Of a backend, an address or a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Word<AdminState>>")]
    state: Option<AdminState>,
    /// Of a backend or an address; `null` restores the configured one.
    #[serde(
        default,
        deserialize_with = "some",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Option<u16>", range(max = 256))]
    weight: Option<Option<u16>>,
    /// Instead of `target` and `weight`: several weights that change at the same moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    weights: Vec<WeightJson>,
    /// The node to which a VIP moves; `null` ends the move.
    #[serde(
        default,
        deserialize_with = "some",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Option<String>")]
    holder: Option<Option<String>>,
    /// Whether a client is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked: Option<bool>,
    /// Adds an address to a backend with `register`, or with `false` removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    registered: Option<bool>,
    /// `true` makes a backend the writer of its service, as `chinthe switch` does. The service needs
    /// `balance = "single"`. The reply comes when all nodes use that backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    writer: Option<bool>,
    /// With `drain` or `maint` of a backend: reset its remaining connections after this time, such as `2m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    close_after: Option<String>,
    /// End the override after this time, such as `30m`.
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    duration: Option<String>,
    /// Make a change that the node refuses with status 409, and end the overrides of all owners. This needs
    /// the right `all`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    force: bool,
    /// Reply only when the change has had its effect: a drained or removed server has no connections, a
    /// ready or added one is up, and the VIPs have moved. The wait for connections has no time limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    wait: bool,
    /// Change nothing, and reply with the refusal or the warnings that the request would get now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
    /// Why the change is made, in 200 bytes at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// Tells apart the drains, maintenances and blocks of those who share a token or the socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("required" = ["backend", "weight"]))]
struct WeightJson {
    /// `SERVICE/BACKEND`, `*/BACKEND` or `SERVICE/BACKEND/ADDRESS`.
    backend: String,
    /// `null` restores the configured weight.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schemars(with = "Option<u16>", range(max = 256))]
    weight: Option<u16>,
}

/// Deserializes a field that is present as `Some`, even if it is `null`. Serde's default would not
/// tell `null` from a missing field.
fn some<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// Reads `SERVICE/BACKEND`, or `*/BACKEND` for the backends of this name in all services, or
/// `SERVICE/BACKEND/ADDRESS`. An address without a port gets the port 0, which the node replaces.
pub fn parse_backend(text: &str) -> Result<OverrideTarget, String> {
    if let [service, backend, address] = text.split('/').collect::<Vec<_>>()[..] {
        let with_port = address
            .parse()
            .ok()
            .filter(|at: &SocketAddr| at.port() != 0);
        let bare = address
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let without_port = || Some(SocketAddr::new(bare.unwrap_or(address).parse().ok()?, 0));
        return match with_port.or_else(without_port) {
            Some(address) if is_name(service) && is_name(backend) => Ok(OverrideTarget::Address {
                service: service.into(),
                backend: backend.into(),
                address,
            }),
            _ => Err(format!(
                "`{text}` is not `SERVICE/BACKEND/ADDRESS`, such as `myweb/pool/192.0.2.11:80`"
            )),
        };
    }
    match text.split_once('/') {
        Some((ALL_SERVICES, backend)) if is_name(backend) => Ok(OverrideTarget::Everywhere {
            backend: backend.into(),
        }),
        Some((service, backend)) if is_name(service) && is_name(backend) => {
            Ok(OverrideTarget::Backend {
                service: service.into(),
                backend: backend.into(),
            })
        }
        _ => Err(format!("`{text}` is not `SERVICE/BACKEND` or `*/BACKEND`")),
    }
}

/// Reads the name of a node as the target of an override.
pub fn parse_node(name: &str) -> Result<OverrideTarget, String> {
    check_name("node", name)?;
    Ok(OverrideTarget::Node { node: name.into() })
}

/// Reads the name of a VIP as the target of an override.
pub fn parse_vip(name: &str) -> Result<OverrideTarget, String> {
    check_name("VIP", name)?;
    Ok(OverrideTarget::Vip { vip: name.into() })
}

/// Reads an address or a network as the target of a block: in one service, or with `None` in all.
pub fn parse_client(network: &str, service: Option<&str>) -> Result<OverrideTarget, String> {
    service.map_or(Ok(()), |name| check_name("service", name))?;
    Ok(OverrideTarget::Client {
        network: parse_blocked_network(network).map_err(|failure| failure.message)?,
        service: service.map(str::to_owned),
    })
}

/// Reads the address or the network of a block. Host bits are refused, because they show a wrong prefix
/// length, such as `/3` for `/32`.
pub fn parse_blocked_network(text: &str) -> Result<IpNet, Failure> {
    let network = parse_network(text)?;
    let written = (text.split_once('/')).and_then(|(address, _)| address.parse::<IpAddr>().ok());
    match written {
        Some(address) if address.to_canonical() != network.addr().to_canonical() => {
            Err(Failure::new(
                format!("`{text}` has host bits"),
                format!(
                    "write `{address}` for the one address, or `{network}` for the whole network"
                ),
            ))
        }
        _ => Ok(network),
    }
}

/// A network as text. A single address has no prefix length.
pub fn network_text(network: &IpNet) -> String {
    if network.prefix_len() == network.max_prefix_len() {
        network.addr().to_string()
    } else {
        network.to_string()
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), String> {
    if is_name(name) {
        Ok(())
    } else {
        Err(format!("`{name}` is not a valid {kind} name"))
    }
}

/// What a change applies to, such as `{"backend": "myweb/web1"}`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[schemars(rename = "Target")]
enum TargetJson {
    /// `SERVICE/BACKEND`, `*/BACKEND` for all services, or `SERVICE/BACKEND/ADDRESS`.
    Backend(String),
    /// The name of a node.
    Node(String),
    /// The name of a VIP.
    Vip(String),
    /// The clients with an address or from a network: of one service, or without `service` of all.
    Client {
        network: String,
        service: Option<String>,
    },
}

impl TargetJson {
    fn parse(self) -> Result<OverrideTarget, String> {
        match self {
            Self::Backend(text) => parse_backend(&text),
            Self::Node(name) => parse_node(&name),
            Self::Vip(name) => parse_vip(&name),
            Self::Client { network, service } => parse_client(&network, service.as_deref()),
        }
    }
}

impl From<&OverrideTarget> for TargetJson {
    fn from(target: &OverrideTarget) -> Self {
        match target {
            OverrideTarget::Backend { .. }
            | OverrideTarget::Everywhere { .. }
            | OverrideTarget::Writer { .. }
            | OverrideTarget::Address { .. } => Self::Backend(target_text(target)),
            OverrideTarget::Node { node } => Self::Node(node.clone()),
            OverrideTarget::Vip { vip } => Self::Vip(vip.clone()),
            OverrideTarget::Client { network, service } => Self::Client {
                network: network_text(network),
                service: service.clone(),
            },
        }
    }
}

fn serialize_target<S: Serializer>(
    target: &OverrideTarget,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    TargetJson::from(target).serialize(serializer)
}

fn deserialize_target<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<OverrideTarget, D::Error> {
    let json = TargetJson::deserialize(deserializer)?;
    json.parse().map_err(de::Error::custom)
}

/// A target as text: `myweb/web1`, `node ha1`, `vi_1`, `client 192.0.2.7 of myweb`.
pub fn target_text(target: &OverrideTarget) -> String {
    match target {
        OverrideTarget::Backend { service, backend } => format!("{service}/{backend}"),
        OverrideTarget::Everywhere { backend } => format!("{ALL_SERVICES}/{backend}"),
        OverrideTarget::Address {
            service,
            backend,
            address,
        } if address.port() == 0 => format!("{service}/{backend}/{}", address.ip()),
        OverrideTarget::Address {
            service,
            backend,
            address,
        } => format!("{service}/{backend}/{address}"),
        OverrideTarget::Node { node } => format!("node {node}"),
        OverrideTarget::Vip { vip } => vip.clone(),
        OverrideTarget::Writer { service, .. } => service.clone(),
        OverrideTarget::Client { network, service } => {
            format!(
                "client {}{}",
                network_text(network),
                list(" of ", service, "")
            )
        }
    }
}

impl From<&OverrideSetting> for OverrideValue {
    fn from(setting: &OverrideSetting) -> Self {
        match setting {
            OverrideSetting::State(state) => Self::State(*state),
            OverrideSetting::Weight(weight) => Self::Weight(*weight),
            OverrideSetting::Holder(holder) => Self::Holder(holder.as_deref().map(member_id)),
            OverrideSetting::Blocked(blocked) => Self::Blocked(*blocked),
            OverrideSetting::Registered(is_added) => Self::Registered(*is_added),
            OverrideSetting::Writer(_) => Self::SWITCH,
        }
    }
}

impl fmt::Display for OverrideSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::State(state) => f.write_str(state.as_str()),
            Self::Weight(Some(weight)) => write!(f, "weight {weight}"),
            Self::Weight(None) => f.write_str("weight as configured"),
            Self::Holder(Some(node)) => write!(f, "holder {node}"),
            Self::Holder(None) => f.write_str("automatic choice of the holder"),
            Self::Blocked(true) => f.write_str("blocked"),
            Self::Blocked(false) => f.write_str("not blocked"),
            Self::Registered(true) => f.write_str("added"),
            Self::Registered(false) => f.write_str("removed"),
            Self::Writer(_) => f.write_str("writer"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web1() -> OverrideTarget {
        OverrideTarget::Backend {
            service: "myweb".into(),
            backend: "web1".into(),
        }
    }

    fn parse(text: &str) -> Result<OverrideRequest, String> {
        OverrideRequest::parse(text.as_bytes())
    }

    #[test]
    fn a_reason_is_one_line_of_at_most_200_bytes() {
        let reason = |text: &str| {
            let body =
                serde_json::json!({"target": {"node": "ha1"}, "state": "drain", "reason": text});
            parse(&body.to_string()).map(|request| request.reason)
        };
        assert_eq!(reason(" <b>Größe</b> "), Ok(Some("<b>Größe</b>".into())));
        assert_eq!(reason(""), Ok(None));
        assert!(reason(&"é".repeat(100)).is_ok());
        for text in [&format!("a{}", "é".repeat(100)), "a\nb", "a\u{1b}[2J"] {
            assert!(reason(text).is_err_and(|error| error.starts_with("`reason`: ")));
        }
    }

    #[test]
    fn a_request_is_the_same_after_writing_and_reading_it() {
        let drain = OverrideSetting::State(AdminState::Drain);
        let everywhere = OverrideTarget::Everywhere {
            backend: "web1".into(),
        };
        let vip = OverrideTarget::Vip { vip: "vi_1".into() };
        let node = OverrideTarget::Node { node: "ha1".into() };
        let cases = [
            (
                r#"{"target":{"backend":"myweb/web1"},"state":"drain","for":"30m"}"#,
                (web1(), vec![drain], Some(1800)),
            ),
            (
                r#"{"target":{"backend":"*/web1"},"state":"maint","weight":null}"#,
                (
                    everywhere,
                    vec![
                        OverrideSetting::State(AdminState::Maint),
                        OverrideSetting::Weight(None),
                    ],
                    None,
                ),
            ),
            (
                r#"{"target":{"backend":"myweb/web1"},"weight":256}"#,
                (web1(), vec![OverrideSetting::Weight(Some(256))], None),
            ),
            (
                r#"{"target":{"vip":"vi_1"},"holder":"ha2","for":"10m"}"#,
                (
                    vip.clone(),
                    vec![OverrideSetting::Holder(Some("ha2".into()))],
                    Some(600),
                ),
            ),
            (
                r#"{"target":{"vip":"vi_1"},"holder":null}"#,
                (vip, vec![OverrideSetting::Holder(None)], None),
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"ready"}"#,
                (node, vec![OverrideSetting::State(AdminState::Ready)], None),
            ),
        ];
        for (text, (target, settings, seconds)) in cases {
            let request = OverrideRequest {
                further_weights: Vec::new(),
                wait: false,
                dry_run: false,
                owner: None,
                close_after: None,
                force: false,
                reason: None,
                target,
                settings,
                duration: seconds.map(Duration::from_secs),
            };
            assert_eq!(parse(text), Ok(request.clone()), "{text}");
            assert_eq!(request.to_json(), text);
        }
    }

    #[test]
    fn an_invalid_request_is_refused_with_a_reason() {
        for (text, reason) in [
            ("", "EOF"),
            ("[]", "expected"),
            ("{}", "`target`"),
            (
                r#"{"target":{"backend":"myweb/web1"}}"#,
                "`state` or `weight` is missing",
            ),
            (
                r#"{"target":{"backend":"web1"},"state":"drain"}"#,
                "SERVICE/BACKEND",
            ),
            (
                r#"{"target":{"backend":"a/b/c"},"state":"drain"}"#,
                "SERVICE/BACKEND",
            ),
            (
                r#"{"target":{"backend":"myweb/*"},"state":"drain"}"#,
                "SERVICE/BACKEND",
            ),
            (
                r#"{"target":{"vip":"vi_1"},"state":"drain"}"#,
                "a VIP has only a `holder`",
            ),
            (r#"{"target":{"vip":"vi_1"}}"#, "a VIP needs a `holder`"),
            (
                r#"{"target":{"vip":"vi_1"},"holder":"a b"}"#,
                "`a b` is not a valid node name",
            ),
            (
                r#"{"target":{"vip":"*/x"},"holder":"ha1"}"#,
                "`*/x` is not a valid VIP name",
            ),
            (r#"{"target":{"node":"ha1"},"holder":"ha1"}"#, "only a VIP"),
            (
                r#"{"target":{"moon":"vi_1"},"state":"drain"}"#,
                "unknown variant `moon`",
            ),
            (
                r#"{"target":{"node":"a b"},"state":"drain"}"#,
                "`a b` is not a valid node name",
            ),
            (r#"{"target":{"node":"ha1"},"weight":5}"#, "no weight"),
            (
                r#"{"target":{"node":"ha1"},"state":"drain","owner":" "}"#,
                "`owner`: it is empty",
            ),
            (
                r#"{"target":{"backend":"a/b"},"weight":5,"owner":"ci"}"#,
                "have no `owner`",
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"asleep"}"#,
                "unknown variant `asleep`",
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"drain","until":"noon"}"#,
                "unknown field `until`",
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"drain","for":"30"}"#,
                "has no unit",
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"drain","for":"1ms"}"#,
                "too short",
            ),
            (
                r#"{"target":{"node":"ha1"},"state":"drain","for":"99999999h"}"#,
                "too long",
            ),
            (r#"{"target":{"backend":"a/b"},"weight":257}"#, "0 to 256"),
            (
                r#"{"target":{"backend":"a/b"},"weight":-1}"#,
                "invalid value",
            ),
            (
                r#"{"target":{"backend":"a/b"},"weight":70000}"#,
                "invalid value",
            ),
            (
                r#"{"target":{"backend":"a/b"},"weight":"default"}"#,
                "invalid type",
            ),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn a_list_is_the_same_after_writing_and_reading_it() {
        let since: Timestamp = "2026-11-22T10:00:00Z".parse().expect("a valid timestamp");
        let entry = |setting, expires| OverrideEntry {
            owner: None,
            close_after: None,
            target: web1(),
            setting,
            since,
            expires,
            by: "ha1".into(),
            author: None,
            reason: None,
        };
        let list = OverrideList {
            entries: vec![
                entry(OverrideSetting::State(AdminState::Drain), Some(since)),
                entry(OverrideSetting::Weight(None), None),
                entry(OverrideSetting::Weight(Some(5)), None),
            ],
        };
        let text = serde_json::to_string(&list).expect("it can be written");
        assert!(text.contains(r#"{"overrides":[{"target":{"backend":"myweb/web1"},"state":"drain","since":"2026-11-22T10:00:00Z","expires":"2026-11-22T10:00:00Z","by":"ha1"}"#), "{text}");
        assert!(text.contains(r#""weight":null,"since""#), "{text}");
        assert_eq!(
            serde_json::from_str::<OverrideList>(&text).expect("it can be read"),
            list
        );
    }

    #[test]
    fn a_block_names_its_network_in_one_form() {
        for (written, read) in [
            ("10.1.0.66/32", "client 10.1.0.66 of db"),
            ("10.1.0.0/24", "client 10.1.0.0/24 of db"),
            ("10.1.0.66:50123", "client 10.1.0.66 of db"),
            ("[2001:db8::1]", "client 2001:db8::1 of db"),
            ("[2001:db8::1]:50123", "client 2001:db8::1 of db"),
            ("::ffff:10.1.0.66", "client 10.1.0.66 of db"),
            ("2001:DB8::0001", "client 2001:db8::1 of db"),
        ] {
            assert_eq!(
                target_text(&parse_client(written, Some("db")).unwrap()),
                read
            );
        }
        for wrong in [
            "10.1.0.66:port",
            "10.1.0.66/24",
            "10.1.0.66/3",
            "2001:db8::1/64",
            "::ffff:10.1.0.66/64",
        ] {
            assert!(parse_client(wrong, None).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_request_to_block_or_to_close_connections_needs_a_target_that_it_can_act_on() {
        let (client, backend) = (r#"{"client":{"network":"::1"}}"#, r#"{"backend":"a/b"}"#);
        for (target, rest, is_valid) in [
            (client, r#""blocked":true"#, true),
            (client, r#""blocked":false,"for":"1m""#, false),
            (client, r#""state":"drain""#, false),
            (
                r#"{"client":{"network":"::1","servise":"a"}}"#,
                r#""blocked":true"#,
                false,
            ),
            (backend, r#""blocked":true"#, false),
            (backend, r#""state":"maint","close_after":"0s""#, true),
            (
                backend,
                r#""state":"drain","close_after":"1m","for":"61s""#,
                true,
            ),
            (
                backend,
                r#""state":"drain","close_after":"1m","for":"1m""#,
                false,
            ),
            (backend, r#""state":"ready","close_after":"1m""#, false),
            (
                r#"{"node":"a"}"#,
                r#""state":"drain","close_after":"1m""#,
                false,
            ),
        ] {
            let parsed =
                OverrideRequest::parse(format!(r#"{{"target":{target},{rest}}}"#).as_bytes());
            assert_eq!(parsed.is_ok(), is_valid, "{target} {rest}");
            if let Ok(request) = parsed {
                assert_eq!(
                    OverrideRequest::parse(request.to_json().as_bytes()),
                    Ok(request)
                );
            }
        }
    }
}
