//! The choice of the clients that a worker passes on for the trial of a new file.
//!
//! A *way* is an address and port with the key of `server_names` that has chosen the service. The file
//! bounds the keys, so the first client of each way is always passed on, whatever names others invent.
//! Each further client costs two hashes of a few bytes, unless it is new and its name has room.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use chinthe_config::{RequestedName, SampledClient};
use chinthe_model::Time;
use foldhash::fast::RandomState;

/// The clients that can wait for [`Proxy::take_sample`](crate::Proxy::take_sample).
pub(crate) const QUEUE: usize = 8192;
/// A client is passed on once in this time.
const PERIOD: Duration = Duration::from_secs(10);
const CLIENTS_PER_NAME: u16 = 64;
const NAMES_PER_WAY: u16 = 256;
/// With this many counts, only the first client of a way is passed on.
const CROWDED: usize = 4096;
/// A wildcard listener can get clients at any number of addresses.
const FULL: usize = 32_768;

#[derive(Debug)]
pub(crate) struct Sampler {
    recipient: SyncSender<Box<SampledClient>>,
    hasher: RandomState,
    /// By their hashes: the names of each way, the clients of each name, and 1 for each client.
    counts: HashMap<u64, u16, RandomState>,
    period_ends_at: Time,
}

impl Sampler {
    pub(crate) fn new(recipient: SyncSender<Box<SampledClient>>) -> Self {
        Self {
            recipient,
            hasher: RandomState::default(),
            counts: HashMap::default(),
            period_ends_at: Time::ZERO,
        }
    }

    pub(crate) fn offer(&mut self, client: SampledClient, now: Time) {
        if now >= self.period_ends_at {
            self.period_ends_at = now + PERIOD;
            self.counts = HashMap::default();
        }
        let count = |hash| self.counts.get(&hash).copied().unwrap_or(0);
        let port = (client.transport, client.frontend, client.was_blocked);
        let requested = client.server_name.as_ref();
        let name = (self.hasher).hash_one((port, requested.map(|name| &name.text)));
        if count(name) >= CLIENTS_PER_NAME {
            return;
        }
        let own = self.hasher.hash_one((name, client.address, client.proxy));
        if count(own) > 0 {
            return;
        }
        let way = (self.hasher).hash_one((requested.map(RequestedName::key), port, "way"));
        let is_new_name = count(name) == 0;
        let room = if count(way) == 0 { FULL } else { CROWDED };
        if self.counts.len() >= room || is_new_name && count(way) >= NAMES_PER_WAY {
            return;
        }
        // If the queue is full, a later connection of the client tries again.
        if self.recipient.try_send(Box::new(client)).is_ok() {
            for hash in [own, name].into_iter().chain(is_new_name.then_some(way)) {
                *self.counts.entry(hash).or_default() += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::mpsc::sync_channel;

    use super::*;
    use chinthe_config::Transport;

    fn client(host: u32, name: &str, key: &str) -> SampledClient {
        SampledClient {
            transport: Transport::Tcp,
            frontend: ([192, 0, 2, 69], 443).into(),
            server_name: Some(RequestedName::new(name, key)),
            address: Ipv4Addr::from_bits(host).into(),
            proxy: None,
            was_blocked: false,
        }
    }

    #[test]
    fn a_flood_of_names_and_addresses_needs_little_memory_and_hides_no_name_of_the_file() {
        let (sender, passed) = sync_channel(QUEUE);
        let mut sampler = Sampler::new(sender);
        for number in 0..50_000 {
            let name = format!("{}.a.org", number % 5000);
            sampler.offer(client(number, &name, ".a.org"), Time::ZERO);
            sampler.offer(client(number, &format!("{number}.org"), ""), Time::ZERO);
        }
        assert!(sampler.counts.len() < CROWDED + 3);
        let rare = [client(1, "b.org", "b.org"), client(1, "x.c.org", ".c.org")];
        for client in &rare {
            sampler.offer(client.clone(), Time::ZERO);
        }
        let passed: Vec<_> = passed.try_iter().map(|client| *client).collect();
        assert!(passed.ends_with(&rare) && passed.len() < CROWDED);
    }

    #[test]
    fn a_busy_client_is_passed_on_once_in_each_period_and_hides_no_other_one() {
        let (sender, passed) = sync_channel(QUEUE);
        let mut sampler = Sampler::new(sender);
        let [busy, rare] = [1, 2].map(|host| client(host, "a.org", "a.org"));
        for _ in 0..1000 {
            sampler.offer(busy.clone(), Time::ZERO);
        }
        sampler.offer(rare.clone(), Time::ZERO);
        sampler.offer(busy.clone(), Time::ZERO + PERIOD);
        let passed: Vec<_> = passed.try_iter().map(|client| *client).collect();
        assert_eq!(passed, [busy.clone(), rare, busy]);
    }
}
