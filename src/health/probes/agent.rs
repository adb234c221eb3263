//! Agents: a program beside each backend that reports the backend's state on a port of its own, as
//! for `agent-check` of `HAProxy`.

use std::net::{IpAddr, SocketAddr};

use tokio::time::Instant;

use crate::transport::connection;
use crate::transport::conversation::Conversation;
use crate::transport::stream::until;
use chinthe_config::AgentCheck;
use chinthe_model::{AgentAdvice, BackendId, CheckFailure};

/// The state according to an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentReport {
    /// The backend that the agent reports on.
    pub backend: BackendId,
    /// The backend's address.
    pub address: SocketAddr,
    /// The state and weight that the agent asks for.
    pub advice: AgentAdvice,
    /// Why the backend is down, if the agent reports that.
    pub reason: Option<String>,
}

/// The first line that the agent of the server at `address` sends. As in haproxy, a line without
/// its end doesn't count.
pub(crate) async fn read_line(agent: &AgentCheck, address: IpAddr) -> Result<String, CheckFailure> {
    let deadline = Instant::now() + agent.interval;
    let address = SocketAddr::new(agent.address.unwrap_or(address), agent.port);
    let stream = until(deadline, connection::open(address)).await?;
    let mut conversation = Conversation::new(Box::new(stream), deadline);
    // An agent that doesn't read may have answered and closed the connection.
    let _ = conversation.send(agent.send.as_bytes()).await;
    let is_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let answer = conversation
        .receive(|answer| answer.iter().any(is_end))
        .await;
    let line = answer.map(|answer| {
        String::from_utf8_lossy(answer.split(is_end).next().unwrap_or_default()).into_owned()
    });
    conversation.close();
    line
}

/// What an agent has reported so far. A line changes only the values that it names.
#[derive(Debug)]
pub(crate) struct Agent {
    /// The share of its configured weight that the backend gets.
    percent: u16,
    is_drained: bool,
    max_connections: Option<u32>,
    /// Why the backend is down.
    pub(crate) down: Option<String>,
}

impl Default for Agent {
    fn default() -> Self {
        Self {
            percent: 100,
            is_drained: false,
            max_connections: None,
            down: None,
        }
    }
}

impl Agent {
    /// Applies a line such as `up 75%`, `maxconn:30`, `drain` or `down # disk full`.
    pub(crate) fn apply(&mut self, line: &str) {
        /// Characters of the description that are shown.
        const LENGTH: usize = 100;
        let (words, description) = line.split_once('#').unwrap_or((line, ""));
        let description: String = description
            .trim()
            .chars()
            .filter(|c| !c.is_control())
            .take(LENGTH)
            .collect();
        for word in words.split([' ', '\t', ',']).map(str::to_ascii_lowercase) {
            match word.as_str() {
                "up" => self.down = None,
                "down" | "fail" | "stopped" => {
                    let separator = if description.is_empty() { "" } else { ", " };
                    self.down = Some(format!("{word}{separator}{description}"));
                }
                "ready" => self.is_drained = false,
                "drain" | "maint" => self.is_drained = true,
                _ => {
                    let percent = word
                        .strip_suffix('%')
                        .and_then(|number| number.parse().ok());
                    self.percent = percent.unwrap_or(self.percent);
                    let limit = word
                        .strip_prefix("maxconn:")
                        .and_then(|number| number.parse().ok());
                    self.max_connections = limit.or(self.max_connections);
                }
            }
        }
    }

    pub(crate) fn advice(&self) -> AgentAdvice {
        let percent = if self.is_drained { 0 } else { self.percent };
        AgentAdvice {
            is_down: self.down.is_some(),
            percent,
            max_connections: self.max_connections,
        }
    }
}

/// The share of `weight` that is left when haproxy has rounded `percent` of it down to a whole
/// weight.
pub(crate) fn whole_percent(percent: u16, weight: u16) -> u16 {
    const LARGEST_WEIGHT: u32 = 256;
    let whole = (u32::from(weight) * u32::from(percent) / 100).min(LARGEST_WEIGHT);
    // An operator can give a backend without weight another one.
    if weight == 0 {
        percent
    } else {
        (whole * 100).div_ceil(weight.into()) as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_changes_only_what_it_mentions() {
        let mut agent = Agent::default();
        for (line, is_down, percent) in [
            ("", false, 100),
            ("75%", false, 75),
            ("drain", false, 0),
            ("down # disk full", true, 0),
            ("Ready", true, 75),
            ("up, 50% maxconn:30", false, 50),
            ("stopped", true, 50),
            ("maint up", false, 0),
            ("ready 999999% x% %", false, 50),
        ] {
            agent.apply(line);
            assert_eq!(
                agent.advice(),
                AgentAdvice {
                    is_down,
                    percent,
                    ..agent.advice()
                },
                "{line}"
            );
        }
        agent.apply("fail#  no\u{1b} disk ");
        assert_eq!(agent.down.as_deref(), Some("fail, no disk"));
        assert_eq!(agent.max_connections, Some(30));
    }

    #[test]
    fn a_strict_share_is_that_of_a_whole_weight() {
        for (percent, weight, expected) in [
            (99, 1, 0),
            (150, 1, 100),
            (75, 2, 50),
            (75, 100, 75),
            (1, 256, 1),
            (400, 128, 200),
        ] {
            assert_eq!(
                whole_percent(percent, weight),
                expected,
                "{percent}% of {weight}"
            );
        }
    }
}
