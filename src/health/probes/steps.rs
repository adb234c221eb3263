//! The `steps` of a health check, with the meaning that the rules of `tcp-check` and `http-check`
//! have in haproxy.

use std::task::{Poll, ready};

use crate::transport::connection::Session;
use crate::transport::conversation::{self, Conversation};
use crate::transport::failure::{without_sent_arguments, wrong_answer};
use crate::transport::http::{self, Answer};
use chinthe_config::{Expect, Expected, Pattern, Step};
use chinthe_model::CheckFailure;

/// The ways to pass a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passed {
    Up,
    /// The backend has answered with the check's `drain_status`.
    Drained,
}

pub(crate) type Outcome = Result<Passed, CheckFailure>;

/// Carries out the steps. The last answer decides whether the backend is drained.
pub(crate) async fn run(
    steps: &[Step],
    session: &Session<'_>,
    conversation: &mut Conversation,
) -> Outcome {
    let outcome = run_in_order(steps, session, conversation).await;
    outcome.map_err(|failure| without_sent_arguments(failure, steps))
}

async fn run_in_order(
    steps: &[Step],
    session: &Session<'_>,
    conversation: &mut Conversation,
) -> Outcome {
    let mut outcome = Ok(Passed::Up);
    let mut is_head = false;
    for group in
        steps.chunk_by(|one, next| matches!((one, next), (Step::Expect(_), Step::Expect(_))))
    {
        outcome = match &group[0] {
            Step::Connect { port, tls } => {
                outcome?;
                conversation.replace(session.open(*port, *tls).await?);
                Ok(Passed::Up)
            }
            // A server that has answered early may have closed the connection. Its answer counts in
            // the next step.
            Step::Send(bytes) => {
                is_head = bytes.starts_with(b"HEAD ");
                conversation.send(bytes).await.map(|()| Passed::Up)
            }
            Step::Expect(_) => {
                let expects = group.iter().filter_map(|step| match step {
                    Step::Expect(expect) => Some(expect),
                    Step::Connect { .. } | Step::Send(_) => None,
                });
                Ok(Rules {
                    expects: expects.collect(),
                    session,
                    is_head,
                }
                .receive(conversation)
                .await?)
            }
        };
    }
    outcome
}

/// The expectations between two other steps. They are compared again whenever bytes arrive, until
/// all hold together.
struct Rules<'s> {
    expects: Vec<&'s Expect>,
    session: &'s Session<'s>,
    is_head: bool,
}

impl Rules<'_> {
    fn is_http(&self) -> bool {
        self.expects
            .iter()
            .any(|expect| !matches!(expect.expected, Expected::Bytes(_)))
    }

    async fn receive(&self, conversation: &mut Conversation) -> Outcome {
        let is_long = self.is_http() && !self.session.check.is_strict;
        let usual = if is_long {
            http::LONGEST_ANSWER
        } else {
            conversation::LONGEST_ANSWER
        };
        let limit = self.session.check.max_bytes.unwrap_or(usual);
        match conversation
            .judge(limit, |bytes, is_whole| self.judge(bytes, is_whole))
            .await
        {
            Ok(outcome) => outcome,
            Err(_) if conversation.answer().len() >= limit => Err(CheckFailure::Answer(format!(
                "a header of more than {limit} bytes"
            ))),
            // What has arrived in time explains more than a timeout.
            Err(failure) if !conversation.answer().is_empty() => {
                match self.judge(conversation.answer(), true) {
                    Poll::Ready(Err(mismatch)) => Err(mismatch),
                    Poll::Ready(Ok(_)) | Poll::Pending => Err(failure),
                }
            }
            Err(failure) => Err(failure),
        }
    }

    fn judge(&self, bytes: &[u8], is_whole: bool) -> Poll<Outcome> {
        let answer = if self.is_http() {
            ready!(Answer::read(bytes, self.is_head))
        } else {
            None
        };
        if let Some(part) = answer.as_ref().and_then(|answer| answer.malformed)
            && self.session.check.is_strict
        {
            return Poll::Ready(Err(CheckFailure::Answer(format!(
                "HTTP with a malformed {part}"
            ))));
        }
        if answer
            .as_ref()
            .is_some_and(|answer| Some(answer.status) == self.session.drain_status)
        {
            return Poll::Ready(Ok(Passed::Drained));
        }
        for expect in &self.expects {
            let (is_match, shown) = match (&expect.expected, &answer) {
                (Expected::Bytes(pattern), _) => {
                    (ready!(search(pattern, expect, bytes, is_whole)), bytes)
                }
                (_, None) => {
                    return Poll::Ready(Err(CheckFailure::Answer("not HTTP".into())));
                }
                (Expected::Status(codes), Some(Answer { status, .. })) => {
                    if codes.iter().any(|codes| codes.contains(status)) == expect.is_negated {
                        return Poll::Ready(Err(CheckFailure::Status(*status)));
                    }
                    continue;
                }
                (
                    Expected::Header {
                        name,
                        value,
                        is_list,
                    },
                    Some(Answer { headers, .. }),
                ) => {
                    let named = headers.iter().filter(|(found, _)| name.is_match(found));
                    let mut values = named
                        .flat_map(|(_, values)| values.split(|byte| *is_list && *byte == b','));
                    let is_match = values.any(|found| {
                        value
                            .as_ref()
                            .is_none_or(|value| value.is_match(found.trim_ascii()))
                    });
                    (is_match, &b"other headers"[..])
                }
                (Expected::Body(pattern), Some(answer)) => (
                    ready!(search(
                        pattern,
                        expect,
                        &answer.body,
                        is_whole || answer.is_whole
                    )),
                    &answer.body[..],
                ),
            };
            if is_match == expect.is_negated {
                return Poll::Ready(Err(wrong_answer(shown)));
            }
        }
        Poll::Ready(Ok(Passed::Up))
    }
}

/// Whether the bytes match, as soon as that is certain or `min_bytes` have arrived.
fn search(pattern: &Pattern, expect: &Expect, bytes: &[u8], is_whole: bool) -> Poll<bool> {
    let is_match = pattern.is_match(bytes);
    let is_decided = is_whole
        || expect
            .min_bytes
            .map_or(is_match && !bytes.is_empty(), |least| bytes.len() >= least);
    if is_decided {
        Poll::Ready(is_match)
    } else {
        Poll::Pending
    }
}
