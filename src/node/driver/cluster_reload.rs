//! The driver's part in a reload of all nodes.

use super::Driver;
use crate::background::cluster_reload::{Member, Order, View};
use crate::cluster::gossip_keys;
use chinthe_core::MemberState;
use chinthe_privileged::guard::clock;

impl Driver {
    /// An answer is lost only if the background thread has ended.
    pub(super) fn carry_out_reload_order(&mut self, order: Order) {
        match order {
            Order::Publish((key, value)) => self.gossip.publish(key, value),
            Order::View(answer) => drop(answer.send(self.reload_view())),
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
