//! The cluster's secrets, and the keys that are derived from them.

use std::sync::{Arc, PoisonError, RwLock};

use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use serde::{Deserialize, Serialize};

use super::{
    CLUSTER, Channel, DatagramKind, HEADER, INCARNATION, MAX_DATAGRAM, OVERHEAD, Route, SENDER,
    VERSION, nonce, parts, sender_of,
};
use crate::ids::secret_id;
use chinthe_model::{Incarnation, MemberId};

/// The cluster's secrets, from which all keys are derived. All clones have the same ones, also
/// after [`replace`](Self::replace).
#[derive(Clone)]
pub struct Keyring {
    secrets: Arc<RwLock<Secrets>>,
    cluster: [u8; 4],
    cluster_name: String,
}

/// The first secret seals, and all are accepted.
pub(super) type Secrets = Arc<[Secret]>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Secret {
    hash: [u8; 32],
    /// Names the secret in the status.
    id: u32,
    /// The first byte of `id`, for datagrams. Different secrets can have the same one.
    pub(super) key_id: u8,
}

/// Seals the messages of one sender on one channel.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealer {
    key: [u8; 32],
    /// The header without the counter. The kind is that of data.
    pub(super) header: [u8; 32],
    /// The counter of the last datagram.
    pub(super) counter: u64,
}

impl Keyring {
    /// The keys of the cluster with this name and this secret. The secret can have any length.
    pub fn new(secret: &[u8], cluster: &str) -> Self {
        let [a, b, c, d, ..] = *blake3::hash(cluster.as_bytes()).as_bytes();
        Self {
            secrets: Arc::new(RwLock::new([Secret::new(secret)].into())),
            cluster: [a, b, c, d],
            cluster_name: cluster.into(),
        }
    }

    /// Seals with the first of these secrets from now on, and accepts all. The one that has sealed
    /// until now stays accepted until the next call. Returns whether another secret seals now.
    pub fn replace<'s>(&self, secrets: impl IntoIterator<Item = &'s [u8]>) -> bool {
        let mut secrets: Vec<Secret> = secrets.into_iter().map(Secret::new).collect();
        let before = self.secrets();
        let is_other = secrets.first() != before.first();
        secrets.extend(before.first().filter(|used| !secrets.contains(used)));
        *self.secrets.write().unwrap_or_else(PoisonError::into_inner) = secrets.into();
        is_other
    }

    /// Also accepts these secrets, until the next call of [`replace`](Self::replace).
    pub fn accept<'s>(&self, secrets: impl IntoIterator<Item = &'s [u8]>) {
        let mut current = self.secrets.write().unwrap_or_else(PoisonError::into_inner);
        let new = secrets
            .into_iter()
            .map(Secret::new)
            .filter(|secret| !current.contains(secret));
        *current = current.iter().copied().chain(new).collect();
    }

    /// The ids of the accepted secrets. The first one is that of the secret that seals.
    pub fn ids(&self) -> Vec<u32> {
        self.secrets().iter().map(|secret| secret.id).collect()
    }

    pub(super) fn secrets(&self) -> Secrets {
        Arc::clone(&self.secrets.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The sealer for one incarnation of one sender on one channel.
    pub fn sealer(&self, channel: Channel, sender: MemberId, incarnation: Incarnation) -> Sealer {
        let secret = self.secrets()[0];
        let mut header = [0; 32];
        header[..4].copy_from_slice(&[
            VERSION,
            secret.key_id,
            channel.code(),
            DatagramKind::Data as u8,
        ]);
        header[CLUSTER].copy_from_slice(&self.cluster);
        header[SENDER].copy_from_slice(&sender.0.to_be_bytes());
        header[INCARNATION].copy_from_slice(&incarnation.0);
        Sealer {
            key: self.key(secret, channel, sender),
            header,
            counter: 0,
        }
    }

    fn key(&self, secret: Secret, channel: Channel, sender: MemberId) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("chinthe 2026-11-22 sender key");
        hasher
            .update(&secret.hash)
            .update(&[channel.code()])
            .update(&sender.0.to_be_bytes());
        hasher.update(self.cluster_name.as_bytes());
        *hasher.finalize().as_bytes()
    }

    pub(super) fn cipher(
        &self,
        secret: Secret,
        channel: Channel,
        sender: MemberId,
    ) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.key(secret, channel, sender).into())
    }
}

impl Secret {
    fn new(secret: &[u8]) -> Self {
        let id = secret_id(secret);
        let [key_id, ..] = id.to_be_bytes();
        Self {
            hash: blake3::derive_key("chinthe 2026-11-22 cluster secret", secret),
            id,
            key_id,
        }
    }
}

impl Sealer {
    /// Seals a message into datagrams of at most [`MAX_DATAGRAM`] bytes. The last one is shorter,
    /// which is how the fence recognizes the end of a beacon. There are none for a message that is
    /// longer than [`MAX_BODY`](super::MAX_BODY).
    pub fn seal(&mut self, body: &[u8], route: Route) -> Vec<Vec<u8>> {
        if body.len() + OVERHEAD < MAX_DATAGRAM {
            return vec![self.seal_as(DatagramKind::Data, body, route)];
        }
        parts::split(body)
            .map(|part| self.seal_as(DatagramKind::Part, &part, route))
            .collect()
    }

    pub(super) fn seal_as(&mut self, kind: DatagramKind, body: &[u8], route: Route) -> Vec<u8> {
        self.counter += 1;
        let body = [&route.hash()[..], body].concat();
        let mut datagram = Vec::with_capacity(HEADER + body.len() + 16);
        datagram.extend(self.header);
        datagram[3] = kind as u8;
        datagram.extend(self.counter.to_be_bytes());
        let sealed = XChaCha20Poly1305::new(&self.key.into())
            .encrypt(
                &nonce(&datagram),
                Payload {
                    msg: &body,
                    aad: &datagram,
                },
            )
            .expect("a datagram is far below the cipher's limit of 256 GiB");
        datagram.extend(sealed);
        datagram
    }

    pub(super) fn sender(&self) -> MemberId {
        sender_of(&self.header)
    }
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sealer")
            .field("sender", &self.sender())
            .finish_non_exhaustive()
    }
}
