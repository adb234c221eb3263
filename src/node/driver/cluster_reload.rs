//! The driver's part in a reload of all nodes.

use tokio::sync::oneshot;

use super::Driver;
use super::upgrade::Reason;
use crate::admin::ReloadRefused;
use crate::config::{self, Config};
use crate::core::MemberState;
use crate::guard::clock;
use crate::node::cluster_reload::{Member, Order, View};
use crate::node::{gossip_keys, reload};

impl Driver {
    /// An answer is lost only if the background thread has ended.
    pub(super) fn carry_out_reload_order(&mut self, order: Order) {
        match order {
            Order::Check(config, answer) => self.check_config(*config, answer),
            Order::Publish((key, value)) => self.gossip.publish(key, value),
            Order::View(answer) => drop(answer.send(self.reload_view())),
        }
    }

    /// Makes all checks of a reload, and changes nothing. The answer is the digest.
    fn check_config(&mut self, config: Config, answer: oneshot::Sender<Result<String, ReloadRefused>>) {
        let digest = config::hex(&config::digest(&config))[..16].to_owned();
        match self
            .check_can_change()
            .and_then(|()| reload::check(&self.config, config, &self.identity, &self.launcher, true))
        {
            Ok(reload::Checked::NewDaemon(_)) => self.start_new_daemon(Reason::Trial(answer)),
            checked => drop(answer.send(checked.map(|_| digest))),
        }
    }

    fn reload_view(&self) -> View {
        let now = clock::now();
        let members = self.core.members().iter().filter(|(_, member)| member.state(now) != MemberState::Left);
        let members = members.map(|(_, member)| {
            let values = self.cluster.values_of(member.name());
            let view = Member {
                is_dead: member.state(now) == MemberState::Dead,
                has_same_config: values.is_none_or(|values| gossip_keys::has_digest(values, &self.digest)),
                answer: values
                    .and_then(|values| gossip_keys::parse_reload_answer(values, &self.identity.name)),
            };
            (member.name().to_owned(), view)
        });
        let missing = self.expected_nodes.missing(&self.core, &self.config, &self.identity).into_iter();
        let missing =
            missing.map(|peer| (peer.name, Member { is_dead: true, has_same_config: true, answer: None }));
        View { digest: self.digest.clone(), members: members.chain(missing).collect() }
    }
}
