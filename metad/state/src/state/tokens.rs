//! Join tokens, of which only the hash of the secret is stored.
//!
//! A token expires, is bound to a role and can be used once. It is then bound to the certificate signing request that
//! used it: a node that did not get the answer may ask again, but no other node can use the token. A client's
//! token may be limited to one volume, by a [`TokenScope`] in a row of its own.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, PAGE_ROWS, Table, decode};
use super::time_correction::Correction;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, Mutation, Role, TokenInfo};
use qsfs_zstor::id::VolumeId;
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

/// What a client may do that joins with a token for one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenScope {
    /// The only volume that the client may access.
    pub volume: VolumeId,
    /// Whether the client may only read.
    pub read_only: bool,
}

fn scope_key(hash: &[u8]) -> RowKey {
    Key::of(Table::TokenScope).bytes(hash).done()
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

pub(super) fn create_for_volume<K: Kv>(
    state: &mut State<K>,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let &Mutation::CreateVolumeToken {
        hash,
        ttl_ms,
        volume,
        read_only,
    } = mutation
    else {
        return Err(MetadError::Invalid("not a token for a volume".into()).into());
    };
    state.existing_volume(volume)?;
    state.put_row(scope_key(&hash), &TokenScope { volume, read_only });
    create(state, &hash, Role::Client, ttl_ms, now_ms)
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
    let mut token = usable(state, hash, role, csr, now_ms)?;
    let is_repeated = token.used_by.replace(*csr).is_some();
    if !is_repeated {
        state.put_row(key(hash), &token);
    }
    Ok(is_repeated)
}

/// Returns the token if this request may use it, or has used it already.
fn usable<K: Kv>(
    state: &State<K>,
    hash: &[u8; 32],
    role: Role,
    csr: &[u8; 32],
    now_ms: u64,
) -> Result<Token, ApplyCommandError> {
    let refuse = |text: String| Err(ApplyCommandError::Refused(MetadError::Token(text)));
    let Some(token) = state.row::<Token>(&key(hash))? else {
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
        Some(by) if by == *csr => return Ok(token),
        Some(_) => return refuse("it was used already; every token joins one process".into()),
        None => {}
    }
    if token.expires_ms <= now_ms {
        return refuse("it expired; create another with `qsfs token create`".into());
    }
    Ok(token)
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
            let scope = scope_key(&key[1..]);
            if state.has(&scope)? {
                state.delete(scope);
            }
            state.delete(key);
        }
    }
    Ok(())
}

/// Keeps the time that each token has left, so that none becomes valid again.
pub(super) fn correct<K: Kv>(state: &mut State<K>, correction: Correction) -> Result<(), KvError> {
    for (key, mut token) in all(state)? {
        token.expires_ms = correction.shifted(token.expires_ms);
        state.put_row(key, &token);
    }
    Ok(())
}

impl<K: Kv> State<K> {
    /// Whether this request used up the token.
    pub fn is_token_used_by(&self, hash: &[u8; 32], request: &[u8; 32]) -> Result<bool, KvError> {
        let token: Option<Token> = self.row(&key(hash))?;
        Ok(token.is_some_and(|token| token.used_by.as_ref() == Some(request)))
    }

    /// The role of a token, also of one that cannot be used any more.
    #[doc(hidden)]
    pub fn token_role(&self, hash: &[u8; 32]) -> Result<Option<Role>, KvError> {
        Ok(self.row::<Token>(&key(hash))?.map(|token| token.role))
    }

    /// Returns why a new process could not use this token now, or `None` if it could.
    #[doc(hidden)]
    pub fn token_refusal(
        &self,
        hash: &[u8; 32],
        now_ms: u64,
    ) -> Result<Option<MetadError>, KvError> {
        let role = self.token_role(hash)?.unwrap_or(Role::Client);
        match usable(self, hash, role, &[0; 32], now_ms) {
            Ok(_) => Ok(None),
            Err(ApplyCommandError::Refused(refusal)) => Ok(Some(refusal)),
            Err(ApplyCommandError::Store(error)) => Err(error),
        }
    }

    /// The scope of a token for one volume; `None` for any other token.
    pub fn token_scope(&self, hash: &[u8]) -> Result<Option<TokenScope>, KvError> {
        self.row(&scope_key(hash))
    }

    /// All tokens except revoked ones, by hash.
    pub fn tokens(&self) -> Result<Vec<TokenInfo>, KvError> {
        let listed = all(self)?.into_iter().filter(|(_, token)| !token.revoked);
        listed
            .map(|(key, token)| {
                let scope = self.token_scope(&key[1..])?;
                Ok(TokenInfo {
                    prefix: prefix_of(&key[1..]),
                    role: token.role,
                    expires_ms: token.expires_ms,
                    used: token.used_by.is_some(),
                    volume: scope.map(|scope| scope.volume),
                    read_only: scope.is_some_and(|scope| scope.read_only),
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::testing::{MemoryCluster, VOLUME};

    fn for_volume(volume: VolumeId) -> Mutation {
        Mutation::CreateVolumeToken {
            hash: [1; 32],
            ttl_ms: 1_000,
            volume,
            read_only: true,
        }
    }

    #[test]
    fn a_token_for_a_volume_keeps_its_scope_until_it_is_swept() {
        let mut cluster = MemoryCluster::new();
        let unknown = cluster.mutate(for_volume(VolumeId::from_bytes([9; 16])));
        assert!(matches!(unknown, Err(MetadError::NoSuchVolume(_))));
        cluster.mutate(for_volume(VOLUME)).unwrap();
        let listed = &cluster.state().tokens().unwrap()[0];
        assert_eq!(
            (listed.role, listed.volume, listed.read_only),
            (Role::Client, Some(VOLUME), true)
        );
        assert_eq!(cluster.state().level_in_use().unwrap(), 8);

        let mut state = cluster.state();
        sweep(&mut state, cluster.now_ms + 2 * EXPIRED_KEPT_MS).unwrap();
        assert_eq!(state.tokens().unwrap(), []);
        assert_eq!(state.token_scope(&[1; 32]).unwrap(), None);
    }

    #[test]
    fn an_existing_token_gets_no_other_scope() {
        let mut cluster = MemoryCluster::new();
        let for_all = Mutation::CreateToken {
            hash: [1; 32],
            role: Role::Client,
            ttl_ms: 1_000,
        };
        cluster.mutate(for_all).unwrap();
        assert!(matches!(
            cluster.mutate(for_volume(VOLUME)),
            Err(MetadError::Exists(_))
        ));
        assert_eq!(cluster.state().token_scope(&[1; 32]).unwrap(), None);
    }
}
