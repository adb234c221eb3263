//! A simulator for whole clusters. Real cores, supervisors and guards run on a virtual clock, with
//! simulated kernels, channels, clients and a network with faults. The same seed always gives the
//! same run.
//!
//! The directory `world` has the simulation, and the other modules have the tests.
//!
//! * `world` has the queue of events. Its `machine`, `kernel`, `daemon` and `guard` are the parts of a
//!   node, and `actions` carries out what the cores request. `network`, `gossip` and `client` are the
//!   rest. `faults` draws what goes wrong, and `inject` lets it happen. `invariants` checks the
//!   promises of `src/election/PROTOCOL.md` after every event.
//! * Seeds: `sweep` runs many of them. For each one `run` draws a cluster, `converged` checks the
//!   state at the end, and `gaps` the time of one more takeover.
//! * `policy` plays half an hour of lasting faults and commands, and checks who holds each VIP.
//! * `limits` plays clients and proxies, and checks that a backend's limit holds for all nodes together.
//! * `disks` stops and starts all nodes between commands, and checks that the latest commands apply.
//! * `owners` lets several owners give commands at the same moment, and checks that none undoes another's.
//! * `reloads` runs the protocol of `src/reload` alone, with lost messages and restarts.
//! * Faults at exact steps of an election: `scenarios` has named scripts, and `search` tries all
//!   placements.
//! * Other scripted tests: `like_keepalived` (who holds the VIP, with the clusters of `cluster`),
//!   `addresses` (reloads that move them), `takeover` (how long it takes), `scale` (up to 64
//!   nodes), `overload` (late daemons), `splits` (partly broken networks), `path_checks` (holders that
//!   clients don't reach), `ring` (where packets are passed on), `voters` (restarts with a
//!   majority), `quiet` (backups at rest), and `firewall` (nodes without communication). `replication` adds forwarders and
//!   connections to a cluster.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod addresses;
mod cluster;
mod converged;
mod disks;
mod firewall;
mod gaps;
mod invariants_tests;
mod like_keepalived;
mod limits;
mod next_steps;
mod overload;
mod owners;
mod path_checks;
mod policy;
mod quiet;
mod reloads;
mod replication;
mod ring;
mod run;
mod scale;
mod scenarios;
mod search;
mod splits;
mod states;
mod sweep;
mod takeover;
mod voters;
mod world;
mod writers;
