//! The base chains of the host's firewall, and their rules.

use std::io;

use rustix::net::netlink::NETFILTER;

use super::nf_tables::{OUTPUT, PREROUTING, chains_dump_request, rules_dump_request};
use super::rule::NF_DROP;
use super::uapi::*;
use super::{attribute_payloads, find_u32_attribute, open_socket, request_first_messages};

/// The kernel's numbers for the nftables families `inet`, `ip` and `ip6`.
const FAMILIES: [u8; 3] = [1, 2, 10];
/// How many chains, and rules per chain, are read. Kubernetes has tens of thousands, and the guard
/// must not be busy with them for long.
const MAX_CHAINS: usize = 2000;
pub(super) const MAX_RULES: usize = 200;

/// An nftables base chain for IP packets, as the kernel lists it.
pub(super) struct Chain {
    pub(super) family: u8,
    pub(super) table: String,
    pub(super) name: String,
    pub(super) hook: u32,
    pub(super) drops_by_default: bool,
}

/// Reads the host's nftables base chains for IP packets that have the type `kind`: `filter` or
/// `nat`.
pub(super) fn read_base_chains(kind: &str) -> io::Result<Vec<Chain>> {
    let reply = request_first_messages(
        &open_socket(Some(NETFILTER), 0)?,
        &chains_dump_request(),
        MAX_CHAINS,
    )?;
    Ok(reply
        .into_result()?
        .iter()
        .filter_map(|chain| Chain::read(chain, kind))
        .collect())
}

impl Chain {
    fn read(message: &[u8], kind: &str) -> Option<Self> {
        let (&[family, ..], chain) = message.split_first_chunk::<4>()?;
        let hook = find_u32_attribute(
            attribute_payloads(chain, NFTA_CHAIN_HOOK).next()?,
            NFTA_HOOK_HOOKNUM,
        )?;
        let is_wanted = FAMILIES.contains(&family)
            && (PREROUTING..=OUTPUT).contains(&hook)
            && find_string_attribute(chain, NFTA_CHAIN_TYPE)? == kind;
        let table = find_string_attribute(chain, NFTA_TABLE_NAME)?;
        let name = find_string_attribute(chain, NFTA_CHAIN_NAME)?;
        let drops_by_default = find_u32_attribute(chain, NFTA_CHAIN_POLICY)? == NF_DROP;
        is_wanted.then_some(Self {
            family,
            table,
            name,
            hook,
            drops_by_default,
        })
    }

    pub(super) fn quoted_name(&self) -> String {
        format!("`{} {}`", self.table, self.name)
    }

    /// The first `MAX_RULES` rules of the chain `name`, which is this chain or another one in its
    /// table.
    pub(super) fn read_rules_in_same_table(&self, name: &str) -> io::Result<Vec<Vec<u8>>> {
        let dump = rules_dump_request(self.family, &self.table, name);
        request_first_messages(&open_socket(Some(NETFILTER), 0)?, &dump, MAX_RULES)?.into_result()
    }
}

pub(super) fn find_string_attribute(bytes: &[u8], kind: u16) -> Option<String> {
    Some(
        String::from_utf8_lossy(attribute_payloads(bytes, kind).next()?)
            .trim_end_matches('\0')
            .to_owned(),
    )
}
