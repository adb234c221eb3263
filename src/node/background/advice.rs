//! The question of a reloading node to the nodes that don't reload.
//!
//! A backup has no clients, so its own trial accepts a typing error in a port. After the next
//! failover, that is an outage. So it asks the others for their clients of what the file removes.
//! If it would lose the ability to serve something, it also asks what their copies of the file
//! would do. A node that is absent or doesn't answer refuses nothing.

use std::time::Duration;

use tokio::time::Instant;

use crate::background::exchange::ReloadExchange;
use crate::background::preparation::RunningNode;
use crate::cluster::reload_messages::{Question, ReloadStep, ReloadStepRequest};
use crate::setup::Node;
use chinthe_config::{ErrorReport, Failure};
use chinthe_reload::{Forecast, Removals, Trial};
use chinthe_wire::random;

/// How long a node waits for the others to list their clients.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for them to try their files.
const FORECAST_TIMEOUT: Duration =
    chinthe_core::TRIAL_TIME_LIMIT.saturating_add(Duration::from_secs(2));

/// The nodes that get the question.
#[derive(Clone, Copy)]
pub(super) enum Advisers<'a> {
    /// All others, before a reload of this node alone, whose trial has this result.
    AllOthers(&'a Forecast),
    /// Those that a reload of the cluster leaves out. Only their clients count.
    LeftOut(&'a [String]),
}

/// Asks what the `new` configuration of the `running` node means for other nodes. Returns the name
/// and the forecast of each one that has answered. Most files need no question.
pub(super) async fn ask_for_advice(
    exchange: ReloadExchange<'_>,
    advisers: Advisers<'_>,
    new: &Node,
    running: &RunningNode,
) -> Result<Vec<(String, Forecast)>, ErrorReport> {
    let baseline = &running.baseline;
    let removals = Trial {
        config: &new.config,
        running: Some(&running.node.config),
    }
    .removals(baseline);
    let wants_forecast =
        matches!(advisers, Advisers::AllOthers(own) if own.has_idle_subject_with_finding());
    let (asked, left_out): (Vec<_>, Vec<_>) = baseline.expected.keys().cloned().partition(|name| {
        !baseline.expected[name].is_absent
            && !matches!(advisers, Advisers::LeftOut(names) if !names.contains(name))
    });
    // A node that becomes a witness gives its services up, and the others keep them.
    let is_witness = new.config.cluster.is_witness(&baseline.node);
    if asked.is_empty() || is_witness || !wants_forecast && removals == Removals::default() {
        return Ok(Vec::new());
    }

    let request = ReloadStepRequest {
        by: None,
        id: u64::from_ne_bytes(random()),
        step: ReloadStep::Check,
        is_tried: false,
        question: Some(Question {
            removals: removals.clone(),
            wants_forecast,
        }),
    };
    let timeout = if wants_forecast {
        FORECAST_TIMEOUT
    } else {
        CLIENTS_TIMEOUT
    };
    exchange.leave_out(&left_out);
    exchange
        .request_step_from_nodes(&request, asked.iter(), Instant::now() + timeout)
        .await?;
    let members = exchange.fetch_cluster_view().await?.members;
    exchange.withdraw_request();

    let advice = members.into_iter().filter_map(|(name, member)| {
        let answer = member
            .answer
            .filter(|answer| answer.is_answer_to(&request))?;
        let has_same_file = answer.outcome.is_ok_and(|digest| digest == new.digest);
        let mut forecast = match advisers {
            Advisers::AllOthers(_) if has_same_file => answer.forecast,
            _ => Forecast::default(),
        };
        match answer.clients {
            _ if forecast.cutoff.is_some() => {}
            Some(clients) => removals.find_cutoffs(&new.config, &name, &clients)
                .for_each(|failure| forecast.add_cutoff(failure)),
            None if removals.addresses.is_empty() && removals.ports.is_empty() => {}
            None => forecast.add_cutoff(Failure::new(
                "the file removes an address or a port, and that node doesn't tell whether it has clients there",
                "look for a typing error; otherwise reload when all nodes are upgraded",
            )),
        }
        Some((name, forecast))
    });
    Ok(advice.collect())
}
