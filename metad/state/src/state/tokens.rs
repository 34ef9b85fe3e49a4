//! Join tokens, of which only the hash of the secret is stored.
//!
//! A token expires, is bound to a role and can be used once. It is then bound to the certificate signing request that
//! used it: a node that did not get the answer may ask again, but no other node can use the token.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, PAGE_ROWS, Table, decode};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, Role, TokenInfo};
use serde::{Deserialize, Serialize};

/// How long an expired token is still listed.
pub const EXPIRED_KEPT_MS: u64 = 24 * 3_600_000;

/// Longest lifetime of a token.
pub const TTL_MAX_MS: u64 = 365 * 24 * 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Token {
    role: Role,
    expires_ms: u64,
    used_by: Option<[u8; 32]>,
    revoked: bool,
}

fn key(hash: &[u8; 32]) -> RowKey {
    Key::of(Table::Token).bytes(hash).done()
}

fn prefix_of(hash: &[u8]) -> String {
    hash.iter()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

pub(super) fn create<K: Kv>(
    state: &mut State<K>,
    hash: &[u8; 32],
    role: Role,
    ttl_ms: u64,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    if ttl_ms == 0 || ttl_ms > TTL_MAX_MS {
        return Err(MetadError::Invalid("token lifetime must be 1 ms to 365 days".into()).into());
    }
    if role == Role::Admin {
        return Err(MetadError::Invalid("there are no tokens for the admin role".into()).into());
    }
    if state.row::<Token>(&key(hash))?.is_some() {
        return Err(MetadError::Exists("token".into()).into());
    }
    let token = Token {
        role,
        expires_ms: now_ms.saturating_add(ttl_ms),
        used_by: None,
        revoked: false,
    };
    state.put_row(key(hash), &token);
    Ok(Applied::Done)
}

pub(super) fn revoke<K: Kv>(
    state: &mut State<K>,
    prefix: &str,
) -> Result<Applied, ApplyCommandError> {
    let mut found = Vec::new();
    for (key, token) in all(state)? {
        if prefix_of(&key[1..]) == prefix {
            found.push((key, token));
        }
    }
    if found.is_empty() {
        return Err(MetadError::NotFound(format!("token {prefix}")).into());
    }
    for (key, mut token) in found {
        token.revoked = true;
        state.put_row(key, &token);
    }
    Ok(Applied::Done)
}

/// Uses up a token for this certificate signing request. Returns true if the same request already used it.
pub(super) fn consume<K: Kv>(
    state: &mut State<K>,
    hash: &[u8; 32],
    role: Role,
    csr: &[u8; 32],
    now_ms: u64,
) -> Result<bool, ApplyCommandError> {
    let refuse = |text: String| Err(ApplyCommandError::Refused(MetadError::Token(text)));
    let Some(mut token) = state.row::<Token>(&key(hash))? else {
        return refuse("unknown token; create one with `qsfs token create`".into());
    };
    if token.revoked {
        return refuse("it was revoked".into());
    }
    if token.role != role {
        return refuse(format!(
            "it is for the role {}, not {}",
            role_name(token.role),
            role_name(role)
        ));
    }
    match token.used_by {
        Some(by) if by == *csr => return Ok(true),
        Some(_) => return refuse("it was used already; every token joins one process".into()),
        None => {}
    }
    if token.expires_ms <= now_ms {
        return refuse("it expired; create another with `qsfs token create`".into());
    }
    token.used_by = Some(*csr);
    state.put_row(key(hash), &token);
    Ok(false)
}

/// The name of a role in lower case, as in commands.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Metad => "metad",
        Role::Agent => "agent",
        Role::Client => "client",
        Role::Admin => "admin",
    }
}

fn all<K: Kv>(state: &State<K>) -> Result<Vec<(RowKey, Token)>, KvError> {
    let prefix = Key::of(Table::Token).done();
    let until = super::kv::prefix_end(&prefix);
    let mut from = prefix;
    let mut tokens = Vec::new();
    loop {
        let page = state.range(&from, &until, PAGE_ROWS)?;
        for (key, value) in &page {
            tokens.push((key.clone(), decode(key, value)?));
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE_ROWS => from = super::kv::after(last),
            _ => return Ok(tokens),
        }
    }
}

pub(super) fn sweep<K: Kv>(state: &mut State<K>, now_ms: u64) -> Result<(), KvError> {
    for (key, token) in all(state)? {
        if token.expires_ms.saturating_add(EXPIRED_KEPT_MS) < now_ms {
            state.delete(key);
        }
    }
    Ok(())
}

impl<K: Kv> State<K> {
    /// Whether this request used up the token.
    pub(super) fn is_token_used_by(
        &self,
        hash: &[u8; 32],
        request: &[u8; 32],
    ) -> Result<bool, KvError> {
        let token: Option<Token> = self.row(&key(hash))?;
        Ok(token.is_some_and(|token| token.used_by.as_ref() == Some(request)))
    }

    /// All tokens except revoked ones, by hash.
    pub fn tokens(&self) -> Result<Vec<TokenInfo>, KvError> {
        let listed = all(self)?.into_iter().filter(|(_, token)| !token.revoked);
        Ok(listed
            .map(|(key, token)| TokenInfo {
                prefix: prefix_of(&key[1..]),
                role: token.role,
                expires_ms: token.expires_ms,
                used: token.used_by.is_some(),
                volume: None,
                read_only: false,
            })
            .collect())
    }
}

pub(super) fn create_for_volume<K: Kv>(
    _state: &mut State<K>,
    _mutation: &qsfs_types::api::Mutation,
    _now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    Err(MetadError::Invalid("tokens for one volume are not supported".into()).into())
}
