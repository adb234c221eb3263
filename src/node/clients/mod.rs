//! The clients of the whole cluster. When an operator asks, this node asks all others, and merges the
//! answers. No decision of the core depends on them.
//!
//! ```text
//!   admin server ──> ClusterClients ──┬──> answers ──> this node's proxy
//!                                     └──> exchange ──(sealed channel)──> exchange ──> answers ──> proxy
//! ```

mod answers;
mod exchange;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(crate) use self::exchange::{Exchange, Received};

use self::answers::{Answer, Question};
use crate::cluster::connections;
use crate::observe::observer::StatusObserver;
use crate::observe::publisher::Published;
use crate::setup::errors::find_name;
use chinthe_config::{Config, Failure, IpNet, Service, is_admitted};
use chinthe_report::admin::{Listed, OverrideRefused, network_text};
use chinthe_report::status::{
    ClientFilter, ClientList, ConnectionList, MissingNode, list, peer_from_config_entry,
};

/// A list has this many addresses of each service in each respect.
const LISTED_CLIENTS: usize = 20;

/// Asks all nodes about their clients, and answers their questions.
#[derive(Clone)]
pub(crate) struct ClusterClients {
    pub(crate) observer: Arc<StatusObserver>,
    pub(crate) exchange: Arc<Exchange>,
}

/// What the nodes have replied to one question.
#[derive(Default)]
struct Replies {
    answers: Vec<Answer>,
    missing: Vec<MissingNode>,
    /// The nodes that were asked in vain.
    silent: Vec<String>,
}

impl ClusterClients {
    /// Answers the other nodes, and receives their answers.
    pub(crate) async fn serve(self, messages: mpsc::Receiver<Received>) {
        let observer = Arc::clone(&self.observer);
        let answer = move |question: &[u8]| {
            let question = serde_json::from_slice(question).ok();
            let answer = question.and_then(|question| own_answer(&observer, &question));
            serde_json::to_vec(&answer).expect("text and numbers can be written as JSON")
        };
        self.exchange.serve(messages, answer).await;
    }

    pub(crate) async fn connections(self, filter: ClientFilter) -> Listed<ConnectionList> {
        let latest = self.check(&filter)?;
        let replies = self
            .ask(
                Question::Connections(filter.clone()),
                filter.node.as_deref(),
            )
            .await;
        let mut list = ConnectionList::default();
        for answer in replies.answers {
            if let Answer::Connections(part) = answer {
                list.extend(part.connections);
                list.truncated |= part.truncated;
                list.not_relayed = list.not_relayed.saturating_add(part.not_relayed);
            }
        }
        for missing in &replies.missing {
            let counts =
                connections::of_running_members(&latest.gossip, &latest.snapshot.core.cluster);
            let services = latest.snapshot.node.config.services.iter();
            let selected = services.filter(|service| filter.has_service(&service.name));
            let open = selected
                .filter_map(|service| Some(counts.get(&*missing.node)?.get(&service.id.0)?.0));
            list.elsewhere = open.fold(list.elsewhere, u64::saturating_add);
        }
        list.missing = replies.missing;
        Ok(list)
    }

    pub(crate) async fn clients(self, filter: ClientFilter) -> Listed<ClientList> {
        let latest = self.check(&filter)?;
        let replies = self
            .ask(Question::Clients(filter.clone()), filter.node.as_deref())
            .await;
        let rows = replies.answers.into_iter().flat_map(|answer| match answer {
            Answer::Clients(part) => part.clients,
            _ => Vec::new(),
        });
        let mut list = ClientList::of_first(rows, LISTED_CLIENTS);
        let now = Timestamp::now();
        for last in list
            .clients
            .iter_mut()
            .flat_map(|client| &mut client.last_refusal)
        {
            last.at = now
                .checked_sub(Duration::from_millis(last.age_ms))
                .unwrap_or(now);
        }
        let forwarded = latest.snapshot.node.config.forwarded_services();
        list.not_relayed = forwarded.map(|service| service.name.clone()).collect();
        list.not_relayed.retain(|name| filter.has_service(name));
        list.missing = replies.missing;
        Ok(list)
    }

    /// Refuses the block of a network that has all present clients of a service. A wrong prefix length,
    /// or the network of a gateway that hides the clients, would cause an outage.
    pub(crate) async fn check_block_leaves_clients(
        &self,
        network: IpNet,
        service: Option<String>,
    ) -> Result<(), OverrideRefused> {
        if network.prefix_len() == network.max_prefix_len() {
            return Ok(());
        }
        let select = |client, except| {
            self.clone().clients(ClientFilter {
                service: service.clone(),
                client,
                except,
                ..ClientFilter::default()
            })
        };
        let lists = tokio::try_join!(select(Some(network), None), select(None, Some(network)));
        let (inside, outside) = lists.map_err(OverrideRefused::UnknownTarget)?;
        let services = inside.services_without_others(&outside);
        if services.is_empty() {
            return Ok(());
        }
        Err(OverrideRefused::Harmful {
            reason: format!(
                "{network} has all present clients of `{}`",
                services.join("`, `")
            ),
            may_pass: false,
        })
    }

    /// Waits until the nodes have ended the connections of a block. Returns their number, and a warning
    /// if a node hasn't answered.
    pub(crate) async fn count_ended(
        &self,
        network: IpNet,
        service: Option<String>,
    ) -> (u64, Option<Failure>) {
        let replies = self.ask(Question::Ended { network, service }, None).await;
        let counts = replies.answers.iter().map(|answer| match answer {
            Answer::Ended(count) => *count,
            _ => 0,
        });
        let warning = (!replies.silent.is_empty()).then(|| {
            Failure::new(
                format!(
                    "`{}` has not said which connections it has ended",
                    replies.silent.join("`, `")
                ),
                format!(
                    "`chinthe connections --client {}` shows the remaining ones",
                    network_text(&network)
                ),
            )
        });
        (counts.fold(0, u64::saturating_add), warning)
    }

    /// A warning for each service with open connections of clients that `before` has admitted, and that
    /// the running configuration refuses.
    pub(crate) async fn warn_of_denied_connections(&self, before: &Config) -> Vec<Failure> {
        let Some(latest) = self.observer.latest_snapshot() else {
            return Vec::new();
        };
        let has_other_rules = |new: &&Service| {
            let old = before.services.iter().find(|old| old.id == new.id);
            old.is_some_and(|old| (&old.allow, &old.deny) != (&new.allow, &new.deny))
        };
        let changed: Vec<_> = latest
            .snapshot
            .node
            .config
            .services
            .iter()
            .filter(has_other_rules)
            .collect();
        let filter = match changed[..] {
            [] => return Vec::new(),
            [only] => ClientFilter {
                service: Some(only.name.clone()),
                ..ClientFilter::default()
            },
            _ => ClientFilter::default(),
        };
        let open = self.clone().connections(filter).await.unwrap_or_default();
        let at_least = list(
            "",
            (open.truncated || open.elsewhere > 0).then_some("at least "),
            "",
        );
        let warnings = changed.into_iter().filter_map(|service| {
            let own = open.connections.iter().filter(|one| one.service.as_ref() == Some(&service.name));
            let denied: Vec<_> = own
                .map(|one| one.client.ip())
                .filter(|client| !is_admitted(*client, &service.allow, &service.deny))
                .collect();
            let (first, name) = (denied.first()?, &service.name);
            Some(Failure::new(
                format!("`{name}` now refuses clients whose connections stay open: {at_least}{}", denied.len()),
                format!("`chinthe block {first} {name}` ends those of one client; `chinthe clients {name}` lists the others"),
            ))
        });
        warnings.collect()
    }

    /// Refuses unknown names, because a typing error would look like an empty list.
    fn check(&self, filter: &ClientFilter) -> Listed<Arc<Published>> {
        let latest = self
            .observer
            .latest_snapshot()
            .ok_or("the node is starting")?;
        let (node, services) = (&latest.snapshot.node, &latest.snapshot.node.config.services);
        if let Some(name) = &filter.service {
            find_name(
                "service",
                name,
                services.iter().map(|service| &*service.name),
            )?;
        }
        if let Some(name) = &filter.backend {
            let selected = services
                .iter()
                .filter(|service| filter.has_service(&service.name));
            let backends = selected.flat_map(|service| &service.backends);
            find_name("backend", name, backends.map(|backend| &*backend.name))?;
        }
        if let Some(name) = &filter.node {
            let names = latest.snapshot.core.cluster.roster.names();
            find_name("node", name, names.chain([&*node.identity.name]))?;
        }
        Ok(latest)
    }

    /// Asks the node called `only`, or all nodes.
    async fn ask(&self, question: Question, only: Option<&str>) -> Replies {
        let mut replies = Replies::default();
        let Some(latest) = self.observer.latest_snapshot() else {
            return replies;
        };
        let is_selected = |name: &str| only.is_none_or(|only| only == name);
        let bytes: Arc<[u8]> = serde_json::to_vec(&question)
            .expect("a question can be written as JSON")
            .into();
        let room = Arc::new(AtomicUsize::new(exchange::MAX_BYTES));
        let mut asked = JoinSet::new();
        for (node, address) in other_nodes(&latest).filter(|(name, _)| is_selected(name)) {
            let address = match address {
                Ok(address) => address,
                Err(reason) => {
                    replies.missing.push(MissingNode {
                        node,
                        reason: reason.into(),
                    });
                    continue;
                }
            };
            let (exchange, bytes, room) = (
                Arc::clone(&self.exchange),
                Arc::clone(&bytes),
                Arc::clone(&room),
            );
            asked.spawn(async move {
                let answer = exchange.ask(address, &bytes, &room).await;
                (
                    node,
                    answer.map(|json| serde_json::from_slice(&json).ok().flatten()),
                )
            });
        }
        let own = latest.snapshot.node.identity.name.clone();
        if is_selected(&own) {
            let observer = Arc::clone(&self.observer);
            asked.spawn_blocking(move || (own, Ok(own_answer(&observer, &question))));
        }
        for (node, answer) in asked.join_all().await {
            let reason = match answer {
                Ok(Some(answer)) => {
                    replies.answers.push(answer);
                    continue;
                }
                Ok(None) => "its proxy doesn't answer".to_owned(),
                Err(why) => why.to_string(),
            };
            replies.silent.push(node.clone());
            replies.missing.push(MissingNode { node, reason });
        }
        replies.missing.sort_by(|a, b| a.node.cmp(&b.node));
        replies
    }
}

fn own_answer(observer: &StatusObserver, question: &Question) -> Option<Answer> {
    let (proxy, latest) = observer.proxy.upgrade().zip(observer.latest_snapshot())?;
    answers::answer(question, &proxy, &latest.snapshot.node)
}

/// The other nodes that may have clients. Each has its address, or the reason not to ask it.
fn other_nodes(
    latest: &Published,
) -> impl Iterator<Item = (String, Result<std::net::SocketAddr, &'static str>)> {
    const UNREACHABLE: &str = "it is dead or can't be reached";
    let cluster = &latest.snapshot.core.cluster;
    let expected = cluster
        .roster
        .nodes()
        .filter(|(_, record)| record.is_expected_to_run());
    let known = expected.map(move |(id, record)| {
        let address = if !cluster.is_running(id) {
            Err(UNREACHABLE)
        } else {
            Ok((record.address, chinthe_peers::PORT).into())
        };
        (record.name.clone(), address)
    });
    let unseen = cluster.roster.unseen_configured_nodes();
    let all =
        known.chain(unseen.map(|named| (peer_from_config_entry(named).name, Err(UNREACHABLE))));
    all.filter(|(name, _)| !latest.snapshot.node.config.cluster.is_witness(name))
}
