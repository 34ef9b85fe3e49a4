//! TLS handshakes between clients and servers of all kinds.

use crate::api::{LEAF_VALIDITY, Role, Secret};
use crate::ca::CertificateAuthority;
use crate::dial::TlsDial;
use crate::identity::{Identity, IdentityPem, KeyRequest, LiveIdentity};
use crate::internal::Signatures;
use crate::signatures::AuthorityKey;
use crate::tls::{
    AGENT_SERVER_NAME, CipherPreference, ClientAuth, METAD_SERVER_NAME, client_config,
    negotiated_group, peer_identity, provider, server_config,
};
use qsfs_zstor::id::ClusterId;
use qsfs_zstor::random::os_rng;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{
    CipherSuite, ClientConfig, NamedGroup, ProtocolVersion, RootCertStore, SupportedProtocolVersion,
};
use rustls_pki_types::ServerName;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

struct Seen {
    suite: Option<CipherSuite>,
    group: Option<NamedGroup>,
    version: Option<ProtocolVersion>,
    subject: Option<String>,
}

/// Makes a handshake and sends a byte to the client, because a TLS 1.3 client detects a refusal only when it reads.
/// Returns the results of the server and the client.
async fn shake(
    server: Arc<rustls::ServerConfig>,
    client: Arc<ClientConfig>,
    name: &'static str,
) -> (io::Result<Seen>, io::Result<Seen>) {
    let (near, far) = tokio::io::duplex(64 << 10);
    let serve = async move {
        let mut stream = TlsAcceptor::from(server).accept(near).await?;
        stream.write_all(b"!").await?;
        stream.flush().await?;
        let (_, state) = stream.get_ref();
        Ok(Seen {
            suite: state.negotiated_cipher_suite().map(|suite| suite.suite()),
            group: negotiated_group(state),
            version: state.protocol_version(),
            subject: peer_identity(state).map(|peer| peer.unwrap().to_string()),
        })
    };
    let call = async move {
        let name = ServerName::try_from(name).unwrap();
        let mut stream = TlsConnector::from(client).connect(name, far).await?;
        stream.read_u8().await?;
        let (_, state) = stream.get_ref();
        Ok(Seen {
            suite: state.negotiated_cipher_suite().map(|suite| suite.suite()),
            group: negotiated_group(state),
            version: state.protocol_version(),
            subject: peer_identity(state).map(|peer| peer.unwrap().to_string()),
        })
    };
    tokio::join!(serve, call)
}

fn ca() -> CertificateAuthority {
    CertificateAuthority::create(ClusterId::random(&mut os_rng())).unwrap()
}

/// A client without a certificate that trusts the CA of `identity`, with the given provider and TLS versions.
fn bare_client(
    identity: &Identity,
    provider: CryptoProvider,
    versions: &[&'static SupportedProtocolVersion],
) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(identity.ca_der().unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    Arc::new(config)
}

#[tokio::test]
async fn the_hybrid_group_and_tls_13_are_negotiated_and_both_names_seen() {
    let ca = ca();
    let metad = ca.issue(Role::Metad, "1").unwrap();
    let agent = ca.issue(Role::Agent, "loc1/n1").unwrap();
    let (server, client) = shake(
        server_config(&metad, ClientAuth::Required).unwrap(),
        client_config(&agent).unwrap(),
        METAD_SERVER_NAME,
    )
    .await;
    for (seen, other) in [(server.unwrap(), &agent), (client.unwrap(), &metad)] {
        assert_eq!(seen.group, Some(NamedGroup::X25519MLKEM768));
        assert_eq!(seen.version, Some(ProtocolVersion::TLSv1_3));
        assert_eq!(seen.subject, Some(other.peer().to_string()));
    }
}

#[tokio::test]
async fn chacha20_is_used_if_either_end_lacks_aes_instructions() {
    use CipherPreference::{Aes, ChaCha20};
    let metad = ca().issue(Role::Metad, "1").unwrap();
    let aes = CipherSuite::TLS13_AES_256_GCM_SHA384;
    let chacha20 = CipherSuite::TLS13_CHACHA20_POLY1305_SHA256;
    for (server, client, expected) in [
        (Aes, Aes, aes),
        (Aes, ChaCha20, chacha20),
        (ChaCha20, Aes, chacha20),
        (ChaCha20, ChaCha20, chacha20),
    ] {
        let config = rustls::ServerConfig::builder_with_provider(server.provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(metad.chain().unwrap(), metad.key_der().unwrap())
            .unwrap();
        let (_, seen) = shake(
            server.apply_to_server(config).into(),
            bare_client(&metad, client.provider(), &[&rustls::version::TLS13]),
            METAD_SERVER_NAME,
        )
        .await;
        assert_eq!(seen.unwrap().suite, Some(expected), "{server:?} {client:?}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn records_of_ring_and_of_aws_lc_are_the_same_and_no_changed_one_opens() {
    use rustls::crypto::cipher::{AeadKey, InboundOpaqueMessage, Iv, OutboundPlainMessage};
    use rustls::{ContentType, Error};
    const HEADER_BYTES: usize = 5;
    let mut faster = aws_lc_rs::default_provider();
    crate::tls::vaes::use_in(&mut faster);
    // An `AeadKey` of 16 bytes cannot be made outside of rustls, so the next test covers AES-128.
    let [own, original] = [faster, aws_lc_rs::default_provider()].map(|provider| {
        let mut suites = provider.cipher_suites.into_iter();
        let suite = suites.find(|suite| suite.suite() == CipherSuite::TLS13_AES_256_GCM_SHA384);
        suite.unwrap().tls13().unwrap()
    });
    assert!(!std::ptr::eq(own, original));
    let (key, iv) = (|| AeadKey::from([7; 32]), || Iv::from([9; 12]));
    let open = |record: &[u8], sequence| {
        let mut sealed = record[HEADER_BYTES..].to_vec();
        let shown = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        let record = InboundOpaqueMessage::new(shown.0, shown.1, &mut sealed);
        let opened = own
            .aead_alg
            .decrypter(key(), iv())
            .decrypt(record, sequence);
        opened.map(|message| (message.typ, message.payload.to_vec()))
    };
    for (sequence, bytes) in [(0, 0), (1, 1), (2, 127), (300, 129), (1 << 40, 16 << 10)] {
        let plain = Vec::from_iter((0..=u8::MAX).cycle().take(bytes));
        let [record, expected] = [own, original].map(|suite| {
            let message = OutboundPlainMessage {
                typ: ContentType::Handshake,
                version: ProtocolVersion::TLSv1_3,
                payload: plain.as_slice().into(),
            };
            let mut encrypter = suite.aead_alg.encrypter(key(), iv());
            encrypter.encrypt(message, sequence).unwrap().encode()
        });
        assert_eq!(record, expected);
        assert_eq!(open(&record, sequence), Ok((ContentType::Handshake, plain)));
        assert_eq!(open(&record, sequence + 1), Err(Error::DecryptError));
        for at in [HEADER_BYTES, record.len() / 2, record.len() - 1] {
            let mut changed = record.clone();
            changed[at] ^= 1;
            assert_eq!(open(&changed, sequence), Err(Error::DecryptError));
            assert_eq!(open(&record[..at], sequence), Err(Error::DecryptError));
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_client_with_ring_talks_to_a_server_with_aws_lc() {
    let metad = ca().issue(Role::Metad, "1").unwrap();
    for suite in [
        CipherSuite::TLS13_AES_128_GCM_SHA256,
        CipherSuite::TLS13_AES_256_GCM_SHA384,
    ] {
        let mut provider = aws_lc_rs::default_provider();
        let server = rustls::ServerConfig::builder_with_provider(provider.clone().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(metad.chain().unwrap(), metad.key_der().unwrap())
            .unwrap();
        crate::tls::vaes::use_in(&mut provider);
        provider.cipher_suites.retain(|own| own.suite() == suite);
        let client = bare_client(&metad, provider, &[&rustls::version::TLS13]);
        let (_, seen) = shake(server.into(), client, METAD_SERVER_NAME).await;
        assert_eq!(seen.unwrap().suite, Some(suite));
    }
}

#[tokio::test]
async fn a_classical_group_or_an_older_version_is_refused() {
    let ca = ca();
    let metad = ca.issue(Role::Metad, "1").unwrap();
    let classical = CryptoProvider {
        kx_groups: vec![aws_lc_rs::kx_group::X25519, aws_lc_rs::kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    };
    let clients = [
        bare_client(&metad, classical.clone(), &[&rustls::version::TLS13]),
        bare_client(&metad, classical, &[&rustls::version::TLS12]),
    ];
    for client in clients {
        let server = server_config(&metad, ClientAuth::Optional).unwrap();
        let (server, client) = shake(server, client, METAD_SERVER_NAME).await;
        assert!(server.is_err() && client.is_err());
    }
}

#[tokio::test]
async fn clients_without_certificate_of_another_ca_or_role_are_refused() {
    let (ca, other) = (ca(), ca());
    let agent = ca.issue(Role::Agent, "loc1/n1").unwrap();
    let client = ca.issue(Role::Client, "*").unwrap();
    let foreign = other.issue(Role::Client, "*").unwrap();
    let only_agents = ClientAuth::RequiredRoles(&[Role::Agent]);
    let nobody = (*provider()).clone();
    let nobody = bare_client(&agent, nobody, &[&rustls::version::TLS13]);
    // Trusts the server, but has a certificate of another CA.
    let foreign_client = {
        let mut roots = RootCertStore::empty();
        roots.add(agent.ca_der().unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(foreign.chain().unwrap(), foreign.key_der().unwrap())
            .unwrap();
        Arc::new(config)
    };
    let own = client_config(&client).unwrap();
    let cases = [
        (ClientAuth::Required, nobody.clone(), false),
        (ClientAuth::Optional, nobody, true),
        (ClientAuth::Required, foreign_client.clone(), false),
        (ClientAuth::Optional, foreign_client, false),
        (only_agents, own.clone(), false),
        (ClientAuth::Required, own, true),
    ];
    for (index, (auth, client, good)) in cases.into_iter().enumerate() {
        let server = server_config(&agent, auth).unwrap();
        let (server, client) = shake(server, client, AGENT_SERVER_NAME).await;
        assert_eq!((server.is_ok(), client.is_ok()), (good, good), "{index}");
    }
}

#[tokio::test]
async fn servers_of_another_ca_or_role_are_refused() {
    let (ca, other) = (ca(), ca());
    let client = ca.issue(Role::Client, "*").unwrap();
    let servers = [
        other.issue(Role::Metad, "1").unwrap(),
        ca.issue(Role::Agent, "loc1/n1").unwrap(),
        ca.issue(Role::Client, "*").unwrap(),
        ca.issue(Role::Admin, "root").unwrap(),
    ];
    for server in servers {
        let config = server_config(&server, ClientAuth::Optional).unwrap();
        let trusting = client_config(&client).unwrap();
        let (_, seen) = shake(config, trusting, METAD_SERVER_NAME).await;
        assert!(seen.is_err(), "{server:?}");
    }
}

/// With the wrong cluster file, the error was only `UnknownIssuer`.
#[tokio::test]
async fn connecting_to_a_node_of_another_cluster_says_so() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let theirs = ca().issue(Role::Metad, "1").unwrap();
    let server = server_config(&theirs, ClientAuth::Required).unwrap();
    let serving = async {
        let (near, _) = listener.accept().await.unwrap();
        drop(TlsAcceptor::from(server).accept(near).await);
    };
    let own = ca().issue(Role::Admin, "admin").unwrap();
    let dial = TlsDial::of((&own).into()).unwrap();
    let (dialled, ()) = tokio::join!(dial.dial(&address), serving);
    let error = dialled.err().unwrap().to_string();
    assert!(error.contains("another cluster"), "{error}");
}

fn successor(former: &CertificateAuthority, signatures: Signatures) -> CertificateAuthority {
    CertificateAuthority::create_with(former.cluster(), signatures, Some(&former.facts())).unwrap()
}

async fn connects(client: &Arc<ClientConfig>, server: &Identity) -> bool {
    let server = server_config(server, ClientAuth::Required).unwrap();
    shake(server, Arc::clone(client), METAD_SERVER_NAME)
        .await
        .1
        .is_ok()
}

#[tokio::test]
async fn a_cluster_with_ml_dsa_accepts_no_classical_key_even_from_its_own_authority() {
    let ca = successor(&ca(), Signatures::MlDsa);
    let request = KeyRequest::new().unwrap();
    assert!(
        ca.sign(request.csr_pem(), Role::Metad, "1", LEAF_VALIDITY)
            .is_err()
    );

    let node = ca.issue(Role::Metad, "1").unwrap();
    let der = node.ca_der().unwrap();
    let key = AuthorityKey::load(&der, &ca.key_pem().0).unwrap().unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(&der, key).unwrap();
    for signatures in [Signatures::Ecdsa, Signatures::MlDsa] {
        let key = rcgen::KeyPair::generate_for(signatures.algorithm()).unwrap();
        let mut params = rcgen::CertificateParams::new([METAD_SERVER_NAME.to_owned()]).unwrap();
        let name = node.peer().to_string().try_into().unwrap();
        params.subject_alt_names.push(rcgen::SanType::URI(name));
        let other = Identity::from_pem(IdentityPem {
            certificate: params.signed_by(&key, &issuer).unwrap().pem(),
            key: Secret(key.serialize_pem()),
            ca: ca.ca_pem().to_owned(),
        })
        .unwrap();
        for (client, server) in [(&node, &other), (&other, &node)] {
            let connected = connects(&client_config(client).unwrap(), server).await;
            assert_eq!(connected, signatures == Signatures::MlDsa);
        }
    }
}

#[tokio::test]
async fn a_running_client_trusts_only_the_authority_of_its_newest_certificate() {
    let old = successor(&ca(), Signatures::Ecdsa);
    let new = successor(&old, Signatures::MlDsa);
    let [old_node, new_node] = [&old, &new].map(|ca| ca.issue(Role::Metad, "1").unwrap());
    assert!(new_node.supersedes(&old_node) && !old_node.supersedes(&new_node));
    let live = LiveIdentity::new(old.issue(Role::Client, "*").unwrap());
    let client = client_config(&live).unwrap();
    assert!(connects(&client, &old_node).await && !connects(&client, &new_node).await);
    live.replace(new.issue(Role::Client, "*").unwrap()).unwrap();
    assert!(connects(&client, &new_node).await);
    let lenient = server_config(&old_node, ClientAuth::Optional).unwrap();
    let refusal = shake(lenient, client, METAD_SERVER_NAME)
        .await
        .1
        .err()
        .unwrap();
    assert!(refusal.to_string().contains("UnknownIssuer"), "{refusal}");
}

/// With `--nocapture`, this prints the cost of a handshake.
#[test]
fn a_handshake_with_ml_dsa_needs_no_further_flight() {
    const ROUNDS: u32 = 100;
    for signatures in [Signatures::Ecdsa, Signatures::MlDsa] {
        let node = successor(&ca(), signatures)
            .issue(Role::Metad, "1")
            .unwrap();
        let client = client_config(&node).unwrap();
        let server = server_config(&node, ClientAuth::Required).unwrap();
        let mut flights = Vec::new();
        let began = std::time::Instant::now();
        for _ in 0..ROUNDS {
            let name = METAD_SERVER_NAME.try_into().unwrap();
            let mut from = rustls::Connection::from(
                rustls::ClientConnection::new(Arc::clone(&client), name).unwrap(),
            );
            let mut to = rustls::Connection::from(
                rustls::ServerConnection::new(Arc::clone(&server)).unwrap(),
            );
            flights.clear();
            while from.wants_write() {
                let mut bytes = Vec::new();
                while from.write_tls(&mut bytes).unwrap() > 0 {}
                flights.push(bytes.len());
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    to.read_tls(&mut rest).unwrap();
                    to.process_new_packets().unwrap();
                }
                std::mem::swap(&mut from, &mut to);
            }
            assert!(!from.is_handshaking() && !to.is_handshaking());
        }
        println!(
            "{signatures}: {flights:?} bytes, {:?}",
            began.elapsed() / ROUNDS
        );
        assert_eq!(flights.len(), 3);
    }
}

/// A sole voter renewed all certificates while its clock was 500 days ahead. They were refused once it was right again.
#[tokio::test]
async fn a_certificate_is_accepted_from_one_lifetime_before_its_signing_until_its_end() {
    const DAY_MS: i64 = 86_400_000;
    let ca = ca();
    let node = ca.issue(Role::Metad, "1").unwrap();
    for (ahead_days, is_accepted) in [
        (-733, false),
        (-731, true),
        (500, true),
        (731, true),
        (733, false),
    ] {
        let signed_ms = crate::clock::now_ms().saturating_add_signed(ahead_days * DAY_MS);
        node.clock().note(signed_ms);
        let agent = ca.issue(Role::Agent, "loc1/n1").unwrap();
        assert_eq!(
            agent.validity().unwrap().life_ms(),
            crate::clock::millis(LEAF_VALIDITY)
        );
        let server = server_config(&node, ClientAuth::Required).unwrap();
        let (seen, _) = shake(server, client_config(&agent).unwrap(), METAD_SERVER_NAME).await;
        assert_eq!(seen.is_ok(), is_accepted, "{ahead_days}");
    }
}
