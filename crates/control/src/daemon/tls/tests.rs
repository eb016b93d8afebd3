//! Tests which peers can complete a TLS handshake. Also provides memberships for the tests of other modules.

use std::time::Duration;

use rcgen::date_time_ymd;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, join, sink, split};

use super::*;
use crate::certificates::{CertificateAuthority, DaemonIdentity};
use crate::membership::DaemonNode;

const MESSAGE: [u8; 5] = *b"hello";
const BUFFER_BYTES: usize = 64 << 10;

/// Creates the membership of each of the `N` daemons of a new batch. The first daemon is the only replica.
pub(crate) fn create_memberships<const N: usize>(batch_id: &str) -> [Membership; N] {
    memberships_issued_by(&CertificateAuthority::new().unwrap(), batch_id)
}

fn memberships_issued_by<const N: usize>(authority: &CertificateAuthority, batch_id: &str) -> [Membership; N] {
    let identities: [DaemonIdentity; N] = std::array::from_fn(|index| authority.issue(index as NodeId + 1).unwrap());
    let nodes = (1..).zip(&identities).map(|(id, identity)| DaemonNode {
        dedicated_ca_certificate: None,
        host: format!("host{id}"),
        daemon_name: format!("daemon{id}"),
        addresses: Vec::new(),
        port: 0,
        certificate: identity.certificate.clone(),
    });
    std::array::from_fn(|index| Membership {
        batch_id: batch_id.to_owned(),
        id: index as NodeId + 1,
        nodes: nodes.clone().collect(),
        replicas: vec![1],
        ca_certificate: authority.certificate.clone(),
        private_key: identities[index].key.clone(),
    })
}

fn endpoint(membership: Membership) -> TlsEndpoint {
    TlsEndpoint::new(membership).unwrap()
}

/// Connects `client` to `server`, which the client expects to be daemon 1, and echoes a message. Returns the echo that
/// the client received and the peer ID that the server authenticated.
async fn exchange(client: &TlsEndpoint, server: &TlsEndpoint) -> (Option<[u8; 5]>, Option<NodeId>) {
    let (client_end, server_end) = duplex(BUFFER_BYTES);
    let client_task = async {
        let mut stream = client.connect(client_end, 1).await.ok()?;
        let mut echo = [0; 5];
        stream.write_all(&MESSAGE).await.ok()?;
        stream.read_exact(&mut echo).await.ok().map(|_| echo)
    };
    let server_task = async {
        let (id, mut stream) = server.accept(server_end).await.ok()?;
        let mut message = [0; 5];
        if stream.read_exact(&mut message).await.is_ok() {
            stream.write_all(&message).await.unwrap();
        }
        Some(id)
    };
    tokio::join!(client_task, server_task)
}

/// Sends raw bytes to `server`, asserts that the handshake fails, and returns the server's response.
async fn assert_rejected(server: &TlsEndpoint, bytes: &[u8]) -> Vec<u8> {
    let (mut client_end, server_end) = duplex(BUFFER_BYTES);
    let mut response = Vec::new();
    client_end.write_all(bytes).await.unwrap();
    client_end.shutdown().await.unwrap();
    assert!(server.accept(server_end).await.is_err());
    client_end.read_to_end(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn daemons_of_same_batch_authenticate_each_other() {
    let [first, second, third] = create_memberships("k3f9").map(endpoint);
    assert_eq!(exchange(&second, &first).await, (Some(MESSAGE), Some(2)));
    assert_eq!(exchange(&third, &first).await, (Some(MESSAGE), Some(3)));
}

#[tokio::test]
async fn certificate_from_other_authority_is_refused() {
    let [first, _] = create_memberships("k3f9");
    let [other_first, other_second] = create_memberships("k3f9");
    // The outsider trusts the certificate authority of `first`. So `first` refuses the outsider's certificate, and the
    // outsider refuses the certificate of `other_first`.
    let outsider = endpoint(Membership { ca_certificate: first.ca_certificate.clone(), ..other_second });
    assert_eq!(exchange(&outsider, &endpoint(first)).await, (None, None));
    assert_eq!(exchange(&outsider, &endpoint(other_first)).await, (None, None));
}

#[tokio::test]
async fn added_daemon_is_accepted_only_if_authority_is_known() {
    let [first] = create_memberships("k3f9");
    let [_, other_batch_member] = create_memberships("k3f9");
    let node = DaemonNode {
        dedicated_ca_certificate: Some(other_batch_member.ca_certificate.clone()),
        ..other_batch_member.nodes[1].clone()
    };
    let updated_membership = Membership { nodes: vec![first.nodes[0].clone(), node], ..first.clone() };
    let added_daemon =
        endpoint(Membership { id: 2, private_key: other_batch_member.private_key, ..updated_membership.clone() });
    assert_eq!(exchange(&added_daemon, &endpoint(updated_membership)).await, (Some(MESSAGE), Some(2)));
    assert_eq!(exchange(&added_daemon, &endpoint(first)).await, (None, None));
}

#[tokio::test]
async fn client_without_certificate_is_refused() {
    let [first, second] = create_memberships("k3f9").map(endpoint);
    let config = ClientConfig::builder_with_provider(Arc::clone(second.connector.config().crypto_provider()));
    let config = config.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let config = config.with_root_certificates(root_store(&second.membership)).with_no_client_auth();
    let anonymous_client = TlsEndpoint { connector: Arc::new(config).into(), ..second };
    assert_eq!(exchange(&anonymous_client, &first).await, (None, None));
}

#[tokio::test]
async fn certificate_outside_membership_is_refused() {
    let authority = CertificateAuthority::new().unwrap();
    let [first, _] = memberships_issued_by(&authority, "k3f9");
    let [_, unlisted] = memberships_issued_by(&authority, "k3f9");
    assert_eq!(exchange(&endpoint(unlisted), &endpoint(first)).await, (None, None));
}

#[tokio::test]
async fn daemon_cannot_impersonate_another() {
    let [_, second, third] = create_memberships("k3f9").map(endpoint);
    // The client expects daemon 1, but daemon 2 answers.
    assert_eq!(exchange(&third, &second).await, (None, None));
}

#[tokio::test]
async fn tls_1_2_is_refused_with_alert() {
    const TLS_ALERT: u8 = 21;
    // A ClientHello with one cipher suite and no extension.
    let client_hello = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2f, 1, 0]].concat();
    let [first] = create_memberships("k3f9").map(endpoint);
    let response = assert_rejected(&first, &client_hello).await;
    // A TLS alert record is 7 bytes long, and starts with its content type.
    assert_eq!((response[0], response.len()), (TLS_ALERT, 7));
}

#[tokio::test]
async fn recorded_connection_cannot_be_replayed() {
    let [first, second] = create_memberships("k3f9").map(endpoint);
    // The client's bytes pass through a tap, which records them and forwards them to the server.
    let (client_end, tap_end) = duplex(BUFFER_BYTES);
    let (mut to_server, server_input) = duplex(BUFFER_BYTES);
    let (mut from_client, to_client) = split(tap_end);
    let mut recorded_bytes = Vec::new();
    let client_task = async {
        let mut stream = second.connect(client_end, 1).await.unwrap();
        stream.write_all(&MESSAGE).await.unwrap();
        stream.shutdown().await.unwrap();
        stream
    };
    let record_task = async {
        let mut buffer = [0; 4_096];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            recorded_bytes.extend_from_slice(&buffer[..length]);
            to_server.write_all(&buffer[..length]).await.unwrap();
        }
    };
    let server_task =
        async { copy(&mut first.accept(join(server_input, to_client)).await.unwrap().1, &mut sink()).await };
    assert_eq!(tokio::join!(client_task, record_task, server_task).2.unwrap(), MESSAGE.len() as u64);
    assert_rejected(&first, &recorded_bytes).await;
}

#[test]
fn certificate_is_valid_regardless_of_clock() {
    let [first] = create_memberships("k3f9").map(endpoint);
    let provider = Arc::clone(first.connector.config().crypto_provider());
    let verifier =
        WebPkiServerVerifier::builder_with_provider(root_store(&first.membership), provider).build().unwrap();
    let certificate = CertificateDer::from(first.membership.nodes[0].certificate.clone());
    let name = ServerName::try_from(server_name(1)).unwrap();
    for year in [1970, 2000, 2039, 9999] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp() as u64));
        assert!(verifier.verify_server_cert(&certificate, &[], &name, &[], now).is_ok(), "{year}");
    }
}

fn root_store(membership: &Membership) -> Arc<RootCertStore> {
    let mut root_store = RootCertStore::empty();
    root_store.add(CertificateDer::from(membership.ca_certificate.clone())).unwrap();
    Arc::new(root_store)
}
