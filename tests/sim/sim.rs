//! A simulator for whole clusters. Real cores, supervisors and guards run on a virtual clock, with
//! simulated kernels, channels, clients and a network with faults. The same seed always gives the
//! same run.
//!
//! * The simulation: `world` has the queue of events. `machine`, `kernel`, `daemon` and `guard` are
//!   the parts of a node, and `actions` carries out what the cores request. `network`, `gossip` and
//!   `client` are the rest.
//! * Seeds: `sweep` runs many of them. For each one `run` draws a cluster, `faults` draws what goes
//!   wrong, and `inject` lets it happen. `invariants` checks the promises of `src/core/PROTOCOL.md`
//!   after every event, `converged` the state at the end, and `gaps` the time of one more takeover.
//! * `policy` plays half an hour of lasting faults and commands, and checks who holds each VIP.
//! * `limits` plays clients and proxies, and checks that a backend's limit holds for all nodes together.
//! * Faults at exact `steps` of an election: `scenarios` has named scripts, and `search` tries all
//!   placements.
//! * Other scripted tests: `vectors` (who holds the VIP, with the clusters of `cluster`),
//!   `addresses` (reloads that move them), `takeover` (how long it takes), `scale` (up to 64
//!   nodes), `overload` (late daemons), `splits` (partly broken networks), `path_checks` (holders that
//!   clients don't reach), `ring` (where packets are passed on), `voters` (restarts with a
//!   majority), and `firewall` (nodes without communication). `replication` adds forwarders and
//!   connections to a cluster.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod actions;
mod addresses;
mod client;
mod cluster;
mod converged;
mod daemon;
mod faults;
mod firewall;
mod gaps;
mod gossip;
mod guard;
mod inject;
mod invariants;
mod invariants_tests;
mod kernel;
mod limits;
mod machine;
mod network;
mod next_steps;
mod overload;
mod path_checks;
mod policy;
mod random;
mod replication;
mod ring;
mod run;
mod scale;
mod scenarios;
mod search;
mod splits;
mod states;
mod steps;
mod sweep;
mod takeover;
mod trace;
mod vectors;
mod voters;
mod world;
