//! Tests who can complete a handshake, and makes memberships for the tests of other modules.

use std::time::Duration;

use rcgen::date_time_ymd;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, join, sink, split};

use super::*;
use crate::certificates::{Authority, Identity};
use crate::membership::Node;

const MESSAGE: [u8; 5] = *b"hello";
const BUFFER_BYTES: usize = 64 << 10;

/// Returns the membership of each daemon of a new batch. The first is the only replica.
pub(crate) fn memberships<const N: usize>(batch: &str) -> [Membership; N] {
    issued_by(&Authority::new().unwrap(), batch)
}

fn issued_by<const N: usize>(authority: &Authority, batch: &str) -> [Membership; N] {
    let identities: [Identity; N] = std::array::from_fn(|index| authority.issue(index as NodeId + 1).unwrap());
    let nodes = (1..).zip(&identities).map(|(id, identity)| Node {
        own_authority: None,
        host: format!("host{id}"),
        daemon: format!("daemon{id}"),
        addresses: Vec::new(),
        port: 0,
        certificate: identity.certificate.clone(),
    });
    std::array::from_fn(|index| Membership {
        batch: batch.to_owned(),
        id: index as NodeId + 1,
        nodes: nodes.clone().collect(),
        replicas: vec![1],
        authority: authority.certificate.clone(),
        key: identities[index].key.clone(),
    })
}

fn tls(membership: Membership) -> Tls {
    Tls::new(membership).unwrap()
}

/// Connects to `server` as if it were daemon 1. Returns the echo that the client got, and whom the server accepted.
async fn exchange(client: &Tls, server: &Tls) -> (Option<[u8; 5]>, Option<NodeId>) {
    let (near, far) = duplex(BUFFER_BYTES);
    let call = async {
        let mut stream = client.connect(near, 1).await.ok()?;
        let mut echo = [0; 5];
        stream.write_all(&MESSAGE).await.ok()?;
        stream.read_exact(&mut echo).await.ok().map(|_| echo)
    };
    let answer = async {
        let (id, mut stream) = server.accept(far).await.ok()?;
        let mut message = [0; 5];
        if stream.read_exact(&mut message).await.is_ok() {
            stream.write_all(&message).await.unwrap();
        }
        Some(id)
    };
    tokio::join!(call, answer)
}

/// Sends bytes to a server that must refuse them, and returns its answer.
async fn answer_to(server: &Tls, bytes: &[u8]) -> Vec<u8> {
    let (mut near, far) = duplex(BUFFER_BYTES);
    let mut answer = Vec::new();
    near.write_all(bytes).await.unwrap();
    near.shutdown().await.unwrap();
    assert!(server.accept(far).await.is_err());
    near.read_to_end(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn daemons_of_one_batch_connect_and_know_who_is_calling() {
    let [first, second, third] = memberships("k3f9").map(tls);
    assert_eq!(exchange(&second, &first).await, (Some(MESSAGE), Some(2)));
    assert_eq!(exchange(&third, &first).await, (Some(MESSAGE), Some(3)));
}

#[tokio::test]
async fn a_certificate_of_another_authority_is_refused() {
    let [first, _] = memberships("k3f9");
    let [other_first, other_second] = memberships("k3f9");
    // It trusts the server, so that only the server can refuse.
    let outsider = tls(Membership { authority: first.authority.clone(), ..other_second });
    assert_eq!(exchange(&outsider, &tls(first)).await, (None, None));
    assert_eq!(exchange(&outsider, &tls(other_first)).await, (None, None));
}

#[tokio::test]
async fn an_added_daemon_is_accepted_only_by_those_that_know_its_authority() {
    let [first] = memberships("k3f9");
    let [_, other] = memberships("k3f9");
    let node = Node { own_authority: Some(other.authority.clone()), ..other.nodes[1].clone() };
    let informed = Membership { nodes: vec![first.nodes[0].clone(), node], ..first.clone() };
    let added = tls(Membership { id: 2, key: other.key, ..informed.clone() });
    assert_eq!(exchange(&added, &tls(informed)).await, (Some(MESSAGE), Some(2)));
    assert_eq!(exchange(&added, &tls(first)).await, (None, None));
}

#[tokio::test]
async fn a_caller_without_a_certificate_is_refused() {
    let [first, second] = memberships("k3f9").map(tls);
    let config = ClientConfig::builder_with_provider(Arc::clone(second.connector.config().crypto_provider()));
    let config = config.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let config = config.with_root_certificates(roots(&second.membership)).with_no_client_auth();
    let anonymous = Tls { connector: Arc::new(config).into(), ..second };
    assert_eq!(exchange(&anonymous, &first).await, (None, None));
}

#[tokio::test]
async fn a_certificate_that_is_not_in_the_membership_is_refused() {
    let authority = Authority::new().unwrap();
    let [first, _] = issued_by(&authority, "k3f9");
    let [_, unlisted] = issued_by(&authority, "k3f9");
    assert_eq!(exchange(&tls(unlisted), &tls(first)).await, (None, None));
}

#[tokio::test]
async fn a_daemon_cannot_pose_as_another() {
    let [_, second, third] = memberships("k3f9").map(tls);
    assert_eq!(exchange(&third, &second).await, (None, None));
}

#[tokio::test]
async fn tls_1_2_gets_only_an_alert() {
    const ALERT: u8 = 21;
    // A ClientHello with one cipher suite and no extension.
    let hello = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2f, 1, 0]].concat();
    let [first] = memberships("k3f9").map(tls);
    let answer = answer_to(&first, &hello).await;
    assert_eq!((answer[0], answer.len()), (ALERT, 7));
}

#[tokio::test]
async fn a_recorded_connection_cannot_be_replayed() {
    let [first, second] = memberships("k3f9").map(tls);
    let (near, tap) = duplex(BUFFER_BYTES);
    let (mut to_server, from_tap) = duplex(BUFFER_BYTES);
    let (mut from_client, to_client) = split(tap);
    let mut recorded = Vec::new();
    let call = async {
        let mut stream = second.connect(near, 1).await.unwrap();
        stream.write_all(&MESSAGE).await.unwrap();
        stream.shutdown().await.unwrap();
        stream
    };
    let record = async {
        let mut buffer = [0; 4_096];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            recorded.extend_from_slice(&buffer[..length]);
            to_server.write_all(&buffer[..length]).await.unwrap();
        }
    };
    let answer = async { copy(&mut first.accept(join(from_tap, to_client)).await.unwrap().1, &mut sink()).await };
    assert_eq!(tokio::join!(call, record, answer).2.unwrap(), MESSAGE.len() as u64);
    answer_to(&first, &recorded).await;
}

#[test]
fn a_certificate_is_valid_whatever_the_clock_says() {
    let [first] = memberships("k3f9").map(tls);
    let provider = Arc::clone(first.connector.config().crypto_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(&first.membership), provider).build().unwrap();
    let certificate = CertificateDer::from(first.membership.nodes[0].certificate.clone());
    let name = ServerName::try_from(server_name(1)).unwrap();
    for year in [1970, 2000, 2039, 9999] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp() as u64));
        assert!(verifier.verify_server_cert(&certificate, &[], &name, &[], now).is_ok(), "{year}");
    }
}

fn roots(membership: &Membership) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(membership.authority.clone())).unwrap();
    Arc::new(roots)
}
