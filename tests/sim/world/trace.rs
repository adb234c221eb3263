//! The record of a run: a hash that identifies its behaviour, and readable lines on request.

use chinthe_core::HealthInput;
use chinthe_core::PeerInput;
use chinthe_core::VipInput;
use chinthe_core::{Input, Time, Transition};

/// The record of one run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trace {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// A trace that only has a hash.
    pub(crate) fn silent() -> Self {
        Self {
            hash: 0xcbf2_9ce4_8422_2325,
            lines: None,
        }
    }

    /// A trace that also records lines.
    pub(crate) fn readable() -> Self {
        Self {
            lines: Some(Vec::new()),
            ..Self::silent()
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }

    /// Records that the event with this number happens.
    pub(crate) fn event(&mut self, at: Time, number: u64) {
        self.mix(at.as_nanos());
        self.mix(number);
    }

    pub(crate) fn note(&mut self, at: Time, text: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{at:?} {}", text()));
        }
    }

    /// Records an input of a core. The most frequent ones have no line.
    pub(crate) fn input(&mut self, at: Time, machine: usize, input: &Input) {
        self.mix(machine as u64);
        let is_frequent = matches!(
            input,
            Input::Peer(PeerInput::Received { .. })
                | Input::Vip(
                    _,
                    VipInput::Held { .. }
                        | VipInput::AddressProbed { .. }
                        | VipInput::AddressAnswered { .. }
                )
                | Input::Health(
                    HealthInput::HealthChecked { .. }
                        | HealthInput::CommandChecked { .. }
                        | HealthInput::FileChecked { .. }
                )
        );
        if !is_frequent {
            self.note(at, || format!("n{} <- {input:?}", machine + 1));
        }
    }

    pub(crate) fn transition(&mut self, at: Time, machine: usize, transition: &Transition) {
        self.mix(
            transition.to as u64 + 7 * u64::from(transition.term) + 1000 * (transition.vip.0 - 1),
        );
        self.note(at, || {
            let Transition {
                vip,
                from,
                to,
                cause,
                priority,
                term,
                ..
            } = transition;
            format!(
                "n{}, vip{}: {} -> {} ({}), priority {priority}, term {term}",
                machine + 1,
                vip.0,
                from.as_str(),
                to.as_str(),
                cause.as_str()
            )
        });
    }

    /// FNV-1a over 64-bit words.
    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word)
            .wrapping_mul(0x0100_0000_01b3)
            .rotate_left(23);
    }
}
