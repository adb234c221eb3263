//! The clients of the whole cluster. When an operator asks, this node asks all others, and merges the
//! answers. No decision of the core depends on them.

mod answers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::task::{JoinSet, spawn_blocking};

use self::answers::{Answer, Question};
use crate::cluster_link::ClusterLink;
use crate::setup::errors::find_name;
use chinthe_cluster::{NoAnswer, Subject};
use chinthe_config::{Config, Failure, IpNet, Service, is_admitted};
use chinthe_core::OverrideTarget;
use chinthe_report::admin::{Listed, OverrideRefused, QUESTION_TIMEOUT, network_text};
use chinthe_report::exchange::connections;
use chinthe_report::reporter::{Published, StatusObserver};
use chinthe_report::status::{
    ClientFilter, ClientList, ConnectionList, MissingNode, list, peer_from_config_entry,
};

/// A list has this many addresses of each service in each respect.
const LISTED_CLIENTS: usize = 20;
/// The most answers that a node makes at a time.
const MAX_IN_WORK: usize = 4;

/// Asks all nodes about their clients, and answers their questions.
#[derive(Clone)]
pub(crate) struct ClusterClients {
    pub(crate) observer: Arc<StatusObserver>,
    pub(crate) link: ClusterLink,
}

/// What the nodes have replied to one question.
#[derive(Default)]
struct Replies {
    answers: Vec<Answer>,
    missing: BTreeMap<String, Missing>,
}

/// Why a node's part is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Missing {
    /// The node doesn't run, and was not asked.
    Absent,
    ProxyHangs,
    NoAnswer(NoAnswer),
}

impl Missing {
    fn to_text(self) -> String {
        match self {
            Self::Absent => NoAnswer::Unreachable.to_string(),
            Self::ProxyHangs => "its proxy doesn't answer".to_owned(),
            Self::NoAnswer(why @ NoAnswer::TooLarge) => format!("{why}; select fewer clients"),
            Self::NoAnswer(why @ NoAnswer::OtherVersion) => format!("{why}; run the command there"),
            Self::NoAnswer(why) => why.to_string(),
        }
    }
}

impl Replies {
    fn missing_nodes(&self) -> Vec<MissingNode> {
        let describe = |(node, why): (&String, &Missing)| MissingNode {
            node: node.clone(),
            reason: why.to_text(),
        };
        self.missing.iter().map(describe).collect()
    }

    fn nodes_where(&self, is_selected: impl Fn(Missing) -> bool) -> Vec<String> {
        let selected = self.missing.iter().filter(|(_, why)| is_selected(**why));
        selected.map(|(node, _)| node.clone()).collect()
    }

    fn asked_in_vain(&self) -> Vec<String> {
        self.nodes_where(|why| why != Missing::Absent)
    }
}

impl ClusterClients {
    /// Answers the other nodes.
    pub(crate) async fn serve(self) {
        let mut questions = self.link.questions(Subject::Clients);
        let mut in_work = JoinSet::new();
        while let Some(question) = questions.recv().await {
            let observer = Arc::clone(&self.observer);
            in_work.spawn_blocking(move || {
                let answer = question.read().and_then(|one| own_answer(&observer, &one));
                question.answer(&answer);
            });
            if in_work.len() >= MAX_IN_WORK {
                in_work.join_next().await;
            }
        }
    }

    pub(crate) async fn connections(self, filter: ClientFilter) -> Listed<ConnectionList> {
        let latest = self.check(&filter)?;
        let replies = self
            .ask(
                Question::Connections(filter.clone()),
                filter.node.as_deref(),
            )
            .await;
        let mut list = ConnectionList {
            missing: replies.missing_nodes(),
            silent: replies.nodes_where(|why| why == Missing::NoAnswer(NoAnswer::Silent)),
            ..ConnectionList::default()
        };
        for answer in replies.answers {
            if let Answer::Connections(part) = answer {
                list.extend(part.connections);
                list.truncated |= part.truncated;
                list.is_incomplete |= part.is_incomplete;
                list.not_relayed = list.not_relayed.saturating_add(part.not_relayed);
            }
        }
        for missing in replies.missing.keys() {
            let counts = connections::of_running_members(
                &latest.snapshot.others.directory,
                &latest.snapshot.core.cluster,
            );
            let services = latest.snapshot.node.config.services.iter();
            let selected = services.filter(|service| filter.has_service(&service.name));
            let open =
                selected.filter_map(|service| Some(counts.get(&**missing)?.get(&service.id.0)?.0));
            list.elsewhere = open.fold(list.elsewhere, u64::saturating_add);
        }
        Ok(list)
    }

    pub(crate) async fn clients(self, filter: ClientFilter) -> Listed<ClientList> {
        let latest = self.check(&filter)?;
        let replies = self
            .ask(Question::Clients(filter.clone()), filter.node.as_deref())
            .await;
        let missing = replies.missing_nodes();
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
        list.missing = missing;
        Ok(list)
    }

    /// Whether all running nodes confirm that their kernel forwards no connection to the drained `target`.
    pub(crate) async fn is_unforwarded(&self, target: OverrideTarget) -> bool {
        let replies = self.ask(Question::Unforwarded(target), None).await;
        let confirms = |answer: &Answer| matches!(answer, Answer::Unforwarded(true));
        replies.asked_in_vain().is_empty() && replies.answers.iter().all(confirms)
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
        let failed = replies.asked_in_vain();
        let warning = (!failed.is_empty()).then(|| {
            Failure::new(
                format!(
                    "`{}` has not said which connections it has ended",
                    failed.join("`, `")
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
        let selected = other_nodes(&latest).filter(|(name, _)| is_selected(name));
        let (running, absent): (Vec<_>, Vec<_>) = selected.partition(|(_, is_running)| *is_running);
        (replies.missing).extend(absent.into_iter().map(|(node, _)| (node, Missing::Absent)));
        let name = &latest.snapshot.node.identity.name;
        let (observer, own_question) = (Arc::clone(&self.observer), question.clone());
        let own =
            is_selected(name).then(|| spawn_blocking(move || own_answer(&observer, &own_question)));
        let running = running.into_iter().map(|(name, _)| name).collect();
        let mut answers = (self.link)
            .ask(Subject::Clients, &question, running, QUESTION_TIMEOUT)
            .await;
        if let Some(own) = own {
            answers.insert(name.clone(), Ok(own.await.ok().flatten()));
        }
        for (node, answer) in answers {
            match answer {
                Ok(Some(answer)) => replies.answers.push(answer),
                Ok(None) => _ = replies.missing.insert(node, Missing::ProxyHangs),
                Err(why) => _ = replies.missing.insert(node, Missing::NoAnswer(why)),
            }
        }
        replies
    }
}

fn own_answer(observer: &StatusObserver, question: &Question) -> Option<Answer> {
    let (proxy, latest) = observer.proxy.upgrade().zip(observer.latest_snapshot())?;
    let mut answer = answers::answer(question, &proxy, &latest.snapshot.node)?;
    if let Answer::Connections(list) = &mut answer {
        list.is_incomplete = latest.snapshot.is_inheriting;
    }
    Some(answer)
}

/// The other nodes that may have clients, and whether each one runs or is still stopping.
pub(crate) fn other_nodes(latest: &Published) -> impl Iterator<Item = (String, bool)> {
    let cluster = &latest.snapshot.core.cluster;
    let is_present = |id| (cluster.member(id)).is_some_and(|one| one.may_have_connections);
    let known = (cluster.roster.nodes())
        .filter(move |(id, record)| record.is_expected_to_run() || is_present(*id))
        .map(move |(id, record)| (record.name.clone(), is_present(id)));
    let unseen = cluster.roster.unseen_configured_nodes();
    let all = known.chain(unseen.map(|named| (peer_from_config_entry(named).name, false)));
    all.filter(|(name, _)| !latest.snapshot.node.config.cluster.is_witness(name))
}
