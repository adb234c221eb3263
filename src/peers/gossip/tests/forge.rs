//! Encodes chitchat messages that a correct node does not send.

use std::net::{IpAddr, SocketAddr};

/// A node's identity in chitchat's messages.
#[derive(Clone)]
pub(super) struct Id {
    pub(super) name: String,
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
}

/// A digest: the known nodes with their heartbeats.
pub(super) fn syn(cluster: &str, nodes: &[(Id, u64)]) -> Vec<u8> {
    let entries = nodes.iter().flat_map(|(node, heartbeat)| {
        [id(node), heartbeat.to_le_bytes().to_vec(), vec![0; 16]].concat()
    });
    message(
        0,
        &[
            (nodes.len() as u16).to_le_bytes().to_vec(),
            entries.collect(),
            text(cluster),
        ]
        .concat(),
    )
}

/// A delta: keys, values and versions of one node, and optionally the highest version.
pub(super) fn ack(node: &Id, values: &[(&str, &str, u64)], version: Option<u64>) -> Vec<u8> {
    let mut operations = [vec![0], id(node), vec![0; 16]].concat();
    for (key, value, version) in values {
        operations.extend(
            [
                vec![1],
                text(key),
                text(value),
                version.to_le_bytes().to_vec(),
                vec![0],
            ]
            .concat(),
        );
    }
    if let Some(version) = version {
        operations.extend([vec![2], version.to_le_bytes().to_vec()].concat());
    }
    message(2, &blocks(&operations))
}

/// A thousand small blocks. Compressed ones could decompress to 64 KiB each.
pub(super) fn too_many_blocks() -> Vec<u8> {
    message(2, &[[2, 1, 0, 2].repeat(1000), vec![0]].concat())
}

pub(super) fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(&[&[0x53, 0xb0, 0, kind], body].concat(), 0).expect("there is memory")
}

fn blocks(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for block in bytes.chunks(16_384) {
        out.push(2);
        out.extend((block.len() as u16).to_le_bytes());
        out.extend(block);
    }
    out.push(0);
    out
}

fn id(id: &Id) -> Vec<u8> {
    let ip = match id.address.ip() {
        IpAddr::V4(ip) => [vec![4], ip.octets().to_vec()].concat(),
        IpAddr::V6(ip) => [vec![6], ip.octets().to_vec()].concat(),
    };
    let port = id.address.port().to_le_bytes().to_vec();
    [
        text(&id.name),
        id.generation.to_le_bytes().to_vec(),
        ip,
        port,
    ]
    .concat()
}

fn text(text: &str) -> Vec<u8> {
    [
        (text.len() as u16).to_le_bytes().to_vec(),
        text.as_bytes().to_vec(),
    ]
    .concat()
}
