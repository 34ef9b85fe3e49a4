//! Connections to agents end when their process follows a new authority. These tests need no cluster.

use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::tls::{AGENT_SERVER_NAME, ClientAuth, client_config, server_config};
use qsfs_zdb::client::{ClientConfig, ClientTls, ZdbClient};
use qsfs_zdb::engine::{Engine, EngineOptions};
use qsfs_zdb::relay::{self, RelayAddress, RelayName};
use qsfs_zdb::server::{ServerConfig, serve};
use qsfs_zstor::id::ClusterId;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

fn client_of(authority: &CertificateAuthority) -> (LiveIdentity, ClientTls) {
    let identity = LiveIdentity::new(authority.issue(Role::Client, "*").unwrap());
    let tls = ClientTls {
        config: client_config(&identity).unwrap(),
        server_name: AGENT_SERVER_NAME.to_owned(),
    };
    (identity, tls)
}

fn follow(identity: &LiveIdentity, old: &CertificateAuthority) {
    let facts = old.facts();
    let new = CertificateAuthority::create_with(old.cluster(), facts.signatures, Some(&facts));
    let issued = new.unwrap().issue(Role::Client, "*").unwrap();
    identity.replace(issued).unwrap();
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// A mount that had followed went on reading over the connections that it had to an agent of the former authority.
#[tokio::test]
async fn a_connection_to_a_backend_outlasts_a_renewal_and_ends_with_its_authority() {
    let old = CertificateAuthority::create(ClusterId::from_bytes([1; 16])).unwrap();
    let agent = old.issue(Role::Agent, "ams/a1").unwrap();
    let config = ServerConfig {
        tls: Some(server_config(&agent, ClientAuth::Required).unwrap()),
        ..ServerConfig::default()
    };
    let engine = Arc::new(Engine::open(EngineOptions::default()).unwrap());
    let (listener, server) = listen().await;
    tokio::spawn(serve(listener, engine, config, CancellationToken::new()));
    // The proxy passes one connection on, so the client cannot replace it unnoticed.
    let (listener, address) = listen().await;
    let proxy = tokio::spawn(async move {
        let (mut inner, _) = listener.accept().await.unwrap();
        drop(listener);
        let mut outer = TcpStream::connect(server).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut inner, &mut outer).await;
    });
    let (identity, tls) = client_of(&old);
    let client = ZdbClient::new(ClientConfig {
        tls: Some(tls),
        ..ClientConfig::new(address, "")
    });
    client.ping().await.unwrap();

    let renewed = old.issue(Role::Client, "*").unwrap();
    identity.replace(renewed).unwrap();
    // Another volume of the same process follows.
    follow(&client_of(&old).0, &old);
    client.ping().await.unwrap();

    follow(&identity, &old);
    let closed = tokio::time::timeout(Duration::from_secs(30), proxy).await;
    closed.expect("the idle connection is closed").unwrap();
    client.ping().await.unwrap_err();
}

#[tokio::test]
async fn a_connection_to_a_relay_ends_with_its_authority() {
    let old = CertificateAuthority::create(ClusterId::from_bytes([1; 16])).unwrap();
    let (identity, tls) = client_of(&old);
    let (listener, endpoint) = listen().await;
    let name = RelayName {
        volume: [1; 16],
        epoch: 1,
    };
    let address = RelayAddress { endpoint, tls };
    let (ended, _connection) = tokio::join!(relay::accept(&address, name), async {
        let (connection, _) = listener.accept().await.unwrap();
        connection.peek(&mut [0]).await.unwrap();
        follow(&identity, &old);
        connection
    });
    let error = ended.unwrap_err().to_string();
    assert!(error.contains("authority was replaced"), "{error}");
}
