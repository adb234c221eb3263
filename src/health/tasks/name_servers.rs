//! The queries that the system's resolver can't make: for SRV records (RFC 2782), and for replies
//! that a name server doesn't cut short.
//!
//! Consul sends three records in a plain UDP reply, and with EDNS as many as fit. It doesn't mark
//! either reply as truncated. So a cache between the two, such as dnsmasq, stores the short reply
//! for one client, and gives it to all others.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ProtocolConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{RData, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use tokio::time::timeout;

/// A reply above the size of plain UDP (RFC 1035) may lack records, so TCP is tried, too.
const SMALL_REPLY: usize = 512;
/// How long a longer reply is awaited after a first one. A firewall may drop TCP, for example.
const SECOND_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of `/etc/resolv.conf`.
struct NameServers {
    config: ResolverConfig,
    options: ResolverOpts,
}

impl NameServers {
    /// The file can change at any time.
    fn read() -> Result<Self, NetError> {
        let (config, options) = read_system_conf()?;
        Ok(Self { config, options })
    }

    /// Asks one server after the other, as glibc does. A reply that there is no such name is final.
    async fn ask(&self, name: &str, kind: RecordType) -> Result<Lookup, NetError> {
        let mut failure = NetError::Timeout;
        for _ in 0..self.options.attempts.max(1) {
            for server in self.config.name_servers() {
                match self.ask_for_all_records(server, name, kind).await {
                    Err(error) if !error.is_no_records_found() => failure = error,
                    reply => return reply,
                }
            }
        }
        Err(failure)
    }

    /// The addresses of a host. Empty after a failure.
    async fn ask_for_addresses(&self, host: &str, kind: RecordType) -> BTreeSet<IpAddr> {
        let found = self.ask(host, kind).await;
        let records = found.iter().flat_map(Lookup::answers);
        records.filter_map(|record| record.data.ip_addr()).collect()
    }

    /// A reply with no more than `plain_count` addresses can be the short one from a cache. dnsmasq
    /// passes a query without the flag RD on, and other servers refuse it or give the same reply.
    async fn ask_past_cache(
        mut self,
        host: &str,
        kind: RecordType,
        plain_count: usize,
    ) -> BTreeSet<IpAddr> {
        let first = self.ask_for_addresses(host, kind).await;
        if first.is_empty() || first.len() > plain_count {
            return first;
        }
        self.options.recursion_desired = false;
        self.options.attempts = 1;
        match timeout(SECOND_REPLY_TIMEOUT, self.ask_for_addresses(host, kind)).await {
            Ok(second) if second.len() > first.len() => second,
            _ => first,
        }
    }

    async fn ask_for_all_records(
        &self,
        server: &NameServerConfig,
        name: &str,
        kind: RecordType,
    ) -> Result<Lookup, NetError> {
        let reply = match self.ask_once(server.clone(), name, kind, true).await {
            // The server doesn't know EDNS (RFC 6891, section 7).
            Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::FormErr))) => {
                self.ask_once(server.clone(), name, kind, false).await
            }
            reply => reply,
        }?;
        if reply
            .message()
            .to_vec()
            .is_ok_and(|bytes| bytes.len() <= SMALL_REPLY)
        {
            return Ok(reply);
        }
        let mut by_tcp = server.clone();
        by_tcp
            .connections
            .retain(|connection| connection.protocol == ProtocolConfig::Tcp);
        let whole = timeout(
            SECOND_REPLY_TIMEOUT,
            self.ask_once(by_tcp, name, kind, true),
        )
        .await;
        Ok(whole.ok().and_then(Result::ok).unwrap_or(reply))
    }

    async fn ask_once(
        &self,
        server: NameServerConfig,
        name: &str,
        kind: RecordType,
        uses_edns: bool,
    ) -> Result<Lookup, NetError> {
        let (domain, search, _) = self.config.clone().into_parts();
        let config = ResolverConfig::from_parts(domain, search, vec![server]);
        let mut options = self.options.clone();
        options.attempts = 0;
        options.edns0 = uses_edns;
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options).build()?;
        // The library would wait this long for each search domain.
        let reply = timeout(self.options.timeout, resolver.lookup(name, kind)).await;
        reply.unwrap_or(Err(NetError::Timeout))
    }
}

/// All IPv4 or IPv6 addresses of a host in DNS, of which a plain query has given `plain_count`. Empty
/// after a failure.
pub(crate) async fn look_up_addresses(
    host: &str,
    is_ipv4: bool,
    plain_count: usize,
) -> BTreeSet<IpAddr> {
    let kind = if is_ipv4 {
        RecordType::A
    } else {
        RecordType::AAAA
    };
    match NameServers::read() {
        Ok(servers) => servers.ask_past_cache(host, kind, plain_count).await,
        Err(_) => BTreeSet::new(),
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceRecord {
    /// The lowest priority is the best.
    pub(crate) priority: u16,
    pub(crate) weight: u16,
    pub(crate) host: String,
    pub(crate) port: u16,
}

pub(crate) async fn look_up_records(name: &str) -> Result<Vec<ServiceRecord>, String> {
    let found = async { NameServers::read()?.ask(name, RecordType::SRV).await }.await;
    let found = found.map_err(|error| error.to_string())?;
    let records = found
        .answers()
        .iter()
        .filter_map(|record| match &record.data {
            RData::SRV(record) => Some(ServiceRecord {
                priority: record.priority,
                weight: record.weight,
                host: record.target.to_string().trim_end_matches('.').to_owned(),
                port: record.port,
            }),
            _ => None,
        });
    // A record without a host says that there is no such service.
    let records: Vec<ServiceRecord> = records.filter(|record| !record.host.is_empty()).collect();
    if records.is_empty() {
        Err("the name has no SRV records".to_owned())
    } else {
        Ok(records)
    }
}

/// The hosts and ports of a service, for programs without a health thread.
pub fn look_up_blocking(name: &str, limit: Duration) -> Result<Vec<(String, u16)>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let found = runtime.block_on(async { timeout(limit, look_up_records(name)).await });
    let records = found.map_err(|_| format!("no name server answers for `{name}`"))??;
    Ok(records
        .into_iter()
        .map(|record| (record.host, record.port))
        .collect())
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::A;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    /// What a server replies: a code and a number of addresses. The arguments are whether the query
    /// has come by TCP, whether it has EDNS, and whether it desires recursion.
    type Script = fn(bool, bool, bool) -> Option<(ResponseCode, u8)>;

    fn reply(query: &[u8], is_tcp: bool, script: Script) -> Option<Vec<u8>> {
        let query = Message::from_vec(query).unwrap();
        let (code, count) = script(
            is_tcp,
            query.edns.is_some(),
            query.metadata.recursion_desired,
        )?;
        let mut reply = Message::error_msg(query.metadata.id, query.metadata.op_code, code);
        let name = query.queries[0].name().clone();
        reply.add_queries(query.queries);
        reply
            .add_answers((0..count).map(|host| {
                Record::from_rdata(name.clone(), 0, RData::A(A::new(192, 0, 2, host)))
            }));
        reply.to_vec().ok()
    }

    async fn start(script: Script) -> NameServerConfig {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp_and_tcp([127, 0, 0, 1].into());
        server.connections[0].port = udp.local_addr().unwrap().port();
        server.connections[1].port = tcp.local_addr().unwrap().port();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, client)) = udp.recv_from(&mut query).await {
                if let Some(reply) = reply(&query[..length], false, script) {
                    udp.send_to(&reply, client).await.unwrap();
                }
            }
        });
        tokio::spawn(async move {
            while let Ok((mut client, _)) = tcp.accept().await {
                let mut query = vec![0; client.read_u16().await.unwrap().into()];
                client.read_exact(&mut query).await.unwrap();
                if let Some(reply) = reply(&query, true, script) {
                    client.write_u16(reply.len() as u16).await.unwrap();
                    client.write_all(&reply).await.unwrap();
                }
            }
        });
        server
    }

    /// The number of addresses that these servers give.
    async fn count(scripts: &[Script]) -> Option<usize> {
        let mut config = ResolverConfig::from_name_servers(Vec::new());
        for script in scripts {
            config.add_name_server(start(*script).await);
        }
        let mut options = ResolverOpts::default();
        options.timeout = Duration::from_secs(2);
        let reply = NameServers { config, options }
            .ask("pool.example.net.", RecordType::A)
            .await;
        reply.ok().map(|reply| reply.answers().len())
    }

    const OK: ResponseCode = ResponseCode::NoError;

    #[tokio::test]
    async fn the_next_server_is_asked_only_if_the_one_before_has_failed() {
        let second: Script = |_, _, _| Some((OK, 2));
        assert_eq!(count(&[|_, _, _| Some((OK, 1)), second]).await, Some(1));
        assert_eq!(
            count(&[|_, _, _| Some((ResponseCode::NXDomain, 0)), second]).await,
            None
        );
        assert_eq!(
            count(&[|_, _, _| Some((ResponseCode::ServFail, 0)), second]).await,
            Some(2)
        );
        assert_eq!(
            count(&[|_, _, _| Some((ResponseCode::Refused, 0)), second]).await,
            Some(2)
        );
        assert_eq!(count(&[|_, _, _| None, second]).await, Some(2));
    }

    #[tokio::test]
    async fn a_server_that_cuts_its_replies_without_a_mark_gives_all_records() {
        assert_eq!(
            count(&[|_, has_edns, _| Some((OK, if has_edns { 8 } else { 3 }))]).await,
            Some(8)
        );
        assert_eq!(
            count(&[|is_tcp, _, _| Some((OK, if is_tcp { 90 } else { 60 }))]).await,
            Some(90)
        );
    }

    #[tokio::test]
    async fn a_short_reply_in_a_cache_is_completed_by_a_query_that_the_cache_passes_on() {
        let scripts: [(Script, usize); 3] = [
            (|_, _, recurses| Some((OK, if recurses { 3 } else { 8 })), 8),
            (
                |_, _, recurses| {
                    Some(if recurses {
                        (OK, 3)
                    } else {
                        (ResponseCode::Refused, 0)
                    })
                },
                3,
            ),
            (|_, _, recurses| recurses.then_some((OK, 3)), 3),
        ];
        for (script, expected) in scripts {
            let servers = NameServers {
                config: ResolverConfig::from_name_servers(vec![start(script).await]),
                options: ResolverOpts::default(),
            };
            let found = servers.ask_past_cache("pool.example.net.", RecordType::A, 3);
            assert_eq!(found.await.len(), expected);
        }
    }

    #[tokio::test]
    async fn a_server_without_edns_or_tcp_gives_its_records() {
        let old: Script = |_, has_edns, _| {
            Some(if has_edns {
                (ResponseCode::FormErr, 0)
            } else {
                (OK, 2)
            })
        };
        assert_eq!(count(&[old]).await, Some(2));
        assert_eq!(
            count(&[|is_tcp, _, _| (!is_tcp).then_some((OK, 60))]).await,
            Some(60)
        );
    }
}
