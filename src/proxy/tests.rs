//! Tests of the proxy with real sockets on the loopback interface.

mod clients;
mod connect_failures;
mod connection_log;
mod datagrams;
mod distribution;
mod endings;
mod handover;
mod harness;
mod probes;
mod proxy_header;
mod queues;
mod relay;
mod replan;
mod server_names;
mod source_limits;
mod sticky;
mod stress;
mod transfers;
mod udp;
mod waiting;
