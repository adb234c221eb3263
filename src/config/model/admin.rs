//! `[admin]`: the listeners of the admin server, and its tokens.

use std::net::SocketAddr;
use std::path::PathBuf;

use sha2::{Digest, Sha256};

use super::words::{Access, Right};

/// `[admin]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admin {
    /// The TCP address of the HTTP server; `None` for `""`.
    pub listen: Option<SocketAddr>,
    /// The server's Unix socket; `None` for `""`.
    pub socket: Option<PathBuf>,
    /// The file with the token that has all rights.
    pub token_file: Option<PathBuf>,
    /// The tables `[[admin.token]]`, and the token of `token_file` once that is read.
    pub tokens: Vec<Token>,
    /// What the clients of `node_port` may do, and other machines without the token at `listen`.
    pub node_access: Access,
    /// The listener on each node's own address.
    pub node_port: Option<NodePort>,
}

/// `admin.node_port` with its options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePort {
    /// The TCP port.
    pub port: u16,
    /// The files of certificate and key, if it uses TLS.
    pub tls_files: Option<[PathBuf; 2]>,
}

/// A token that the admin server accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// `None` for the token of `admin.token_file`.
    pub name: Option<String>,
    /// The [hash](Self::hash) of its text. So the time of a comparison tells nothing about the text.
    pub sha256: [u8; 32],
    /// What it may do.
    pub rights: Rights,
}

/// What a client of the admin server may do. The default is that of an ordinary reader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights {
    /// The rights.
    pub may: Vec<Right>,
    /// The services to which they are limited; empty for no limit.
    pub services: Vec<String>,
}

impl Admin {
    /// Accepts `text`, which `token_file` has, in place of an earlier one.
    pub fn set_file_token(&mut self, text: &str) {
        self.tokens.retain(|token| token.name.is_some());
        self.tokens.push(Token::with_all_rights(text));
    }

    pub(crate) fn file_token(&self) -> Option<&Token> {
        self.tokens.iter().find(|token| token.name.is_none())
    }
}

impl Token {
    /// The token of an `admin.token_file` with this text.
    pub fn with_all_rights(text: &str) -> Self {
        Self {
            name: None,
            sha256: Self::hash(text.as_bytes()),
            rights: Rights::all(),
        }
    }

    /// The value of `sha256` for a token's text.
    pub fn hash(text: &[u8]) -> [u8; 32] {
        Sha256::digest(text).into()
    }
}

impl Rights {
    /// Those of the admin socket and of `admin.token_file`.
    pub fn all() -> Self {
        Self {
            may: vec![Right::All],
            services: Vec::new(),
        }
    }

    /// Whether they have `right` in one `service`, or with `None` in all at once.
    pub fn allow(&self, right: Right, service: Option<&str>) -> bool {
        let is_in_scope = right == Right::Nodes
            || self.services.is_empty()
            || self.services.iter().any(|own| Some(&**own) == service);
        self.may.contains(&Right::All) || self.may.contains(&right) && is_in_scope
    }

    /// Whether they have `right` in at least one service.
    pub fn allow_somewhere(&self, right: Right) -> bool {
        self.allow(right, self.services.first().map(String::as_str))
    }
}
