//! AES-GCM for the records of TLS 1.3 on processors that have VAES but not AVX-512, as most home servers do.
//!
//! AWS-LC uses VAES only together with AVX-512. `ring` also uses it with AVX2, and is then about twice as fast. The key
//! exchange, signatures and hashes stay those of AWS-LC, and the bytes on the wire are the same (RFC 8446, 5.2).
//!
//! rustls has a feature `ring`. It is not used, because rustls would then have no default provider in programs that use
//! our crates.

use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, Algorithm, LessSafeKey, UnboundKey};
use rustls::crypto::aws_lc_rs::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter,
    Nonce, OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls13AeadAlgorithm,
    UnsupportedOperationError, make_tls13_aad,
};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::{
    ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion, SupportedCipherSuite,
    Tls13CipherSuite,
};
use std::sync::LazyLock;

static AES_128: RingAead = RingAead(&AES_128_GCM);
static AES_256: RingAead = RingAead(&AES_256_GCM);

static SUITES: LazyLock<[Tls13CipherSuite; 2]> = LazyLock::new(|| {
    [
        (TLS13_AES_128_GCM_SHA256, &AES_128),
        (TLS13_AES_256_GCM_SHA384, &AES_256),
    ]
    .map(|(original, aead_alg)| {
        let original = original.tls13().expect("a suite of TLS 1.3");
        Tls13CipherSuite {
            common: CipherSuiteCommon { ..original.common },
            aead_alg,
            ..*original
        }
    })
});

/// Whether `ring` computes AES-GCM faster than AWS-LC on this processor.
pub(super) fn is_faster() -> bool {
    is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && is_x86_feature_detected!("avx2")
        && !is_x86_feature_detected!("avx512vl")
}

/// Makes a provider use `ring` for AES-GCM in TLS 1.3.
pub(crate) fn use_in(provider: &mut CryptoProvider) {
    for suite in &mut provider.cipher_suites {
        if let Some(faster) = SUITES.iter().find(|own| own.common.suite == suite.suite()) {
            *suite = SupportedCipherSuite::Tls13(faster);
        }
    }
}

struct RingAead(&'static Algorithm);

impl RingAead {
    fn for_one_direction(&self, key: &AeadKey, iv: Iv) -> Box<RecordKey> {
        let key = UnboundKey::new(self.0, key.as_ref()).expect("rustls derives `key_len` bytes");
        let key = LessSafeKey::new(key);
        Box::new(RecordKey { key, iv })
    }
}

impl Tls13AeadAlgorithm for RingAead {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        self.for_one_direction(&key, iv)
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        self.for_one_direction(&key, iv)
    }

    fn key_len(&self) -> usize {
        self.0.key_len()
    }

    /// Only TLS in the kernel needs this.
    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// Protects the records of one direction of a connection.
struct RecordKey {
    key: LessSafeKey,
    iv: Iv,
}

impl RecordKey {
    fn nonce(&self, sequence: u64) -> ring::aead::Nonce {
        ring::aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, sequence).0)
    }
}

impl MessageEncrypter for RecordKey {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        sequence: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let sealed_bytes = self.encrypted_payload_len(message.payload.len());
        let mut record = PrefixedPayload::with_capacity(sealed_bytes);
        record.extend_from_chunks(&message.payload);
        record.extend_from_slice(&[u8::from(message.typ)]);
        let header = Aad::from(make_tls13_aad(sealed_bytes));
        let tag = (self.key)
            .seal_in_place_separate_tag(self.nonce(sequence), header, record.as_mut())
            .map_err(|_| Error::EncryptError)?;
        record.extend_from_slice(tag.as_ref());
        // Every protected record shows this type and this version. Its real type is inside.
        let (shown_type, shown_version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        Ok(OutboundOpaqueMessage::new(
            shown_type,
            shown_version,
            record,
        ))
    }

    fn encrypted_payload_len(&self, plain_bytes: usize) -> usize {
        plain_bytes + size_of::<u8>() + self.key.algorithm().tag_len()
    }
}

impl MessageDecrypter for RecordKey {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let header = Aad::from(make_tls13_aad(record.payload.len()));
        let opened = (self.key).open_in_place(self.nonce(sequence), header, &mut record.payload);
        let plain_bytes = opened.map_err(|_| Error::DecryptError)?.len();
        record.payload.truncate(plain_bytes);
        record.into_tls13_unpadded_message()
    }
}
