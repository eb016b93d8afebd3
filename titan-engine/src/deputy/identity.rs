//! Certificates of one batch. The machine that begins it is their authority, and keeps the authority's key to itself. Each deputy gets a
//! certificate and a key of its own. Who connects needs one too: others get no byte of an answer.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// Time for which a certificate is valid: longer than any batch is kept.
const VALID_SPAN: Duration = Duration::from_secs(400 * 24 * 3600);
/// Time by which a host's clock may be behind.
const SLOW_SPAN: Duration = Duration::from_secs(48 * 3600);

/// The authority of a batch.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate.
    pub(crate) certificate: Vec<u8>,
}

/// Certificate of a deputy, and its key.
pub(crate) struct Issued {
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

impl Authority {
    pub(crate) fn new() -> io::Result<Self> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = params(Vec::new(), now() + VALID_SPAN)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).map_err(io::Error::other)?.der().to_vec();
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    /// Issues a certificate for the deputy with this number.
    pub(crate) fn issue(&self, seat: u16) -> io::Result<Issued> {
        self.issue_until(seat, now() + VALID_SPAN)
    }

    fn issue_until(&self, seat: u16, end: SystemTime) -> io::Result<Issued> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = params(vec![name(seat)], end)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(io::Error::other)?.der().to_vec();
        Ok(Issued { certificate, key: key.serialize_der() })
    }
}

#[expect(clippy::disallowed_methods, reason = "certificates are dated by the clock on the wall")]
fn now() -> SystemTime {
    SystemTime::now()
}

fn params(names: Vec<String>, end: SystemTime) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(io::Error::other)?;
    (params.not_before, params.not_after) = ((now() - SLOW_SPAN).into(), end.into());
    Ok(params)
}

fn name(seat: u16) -> String {
    format!("deputy-{seat}.titan")
}

/// Both ends of connections between the deputies of a batch.
#[derive(Clone)]
pub(crate) struct Tls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    pub(crate) fn new(authority: &[u8], certificate: &[u8], key: &[u8]) -> io::Result<Self> {
        #[expect(
            deprecated,
            reason = "nobody keeps a night's traffic for the computers of 2040; the other provider takes minutes to build"
        )]
        let provider: Arc<CryptoProvider> = ring::default_provider().into();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(authority.to_vec())).map_err(io::Error::other)?;
        let roots = Arc::new(roots);
        let own = || vec![CertificateDer::from(certificate.to_vec())];
        let key = || PrivatePkcs8KeyDer::from(key.to_vec()).into();
        let versions = &[&rustls::version::TLS13];
        let callers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(callers.build().map_err(io::Error::other)?)
            .with_single_cert(own(), key())
            .map_err(io::Error::other)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(own(), key())
            .map_err(io::Error::other)?;
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }

    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<server::TlsStream<TcpStream>> {
        self.acceptor.accept(stream).await
    }

    /// Connects to the deputy with this number. Any other is refused.
    pub(crate) async fn connect(&self, stream: TcpStream, seat: u16) -> io::Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(name(seat)).map_err(io::Error::other)?;
        self.connector.connect(name, stream).await
    }
}

/// Returns the certificate of who has connected.
pub(crate) fn certificate_of(stream: &server::TlsStream<TcpStream>) -> Option<&[u8]> {
    stream.get_ref().1.peer_certificates()?.first().map(|certificate| &**certificate)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
    use tokio::net::TcpListener;

    use super::*;

    const WORD: &[u8] = b"hello";

    fn tls(trusted: &Authority, shown: &Issued) -> Tls {
        Tls::new(&trusted.certificate, &shown.certificate, &shown.key).unwrap()
    }

    /// Connects a caller to deputy 1, and returns what each side has read of the other's word.
    async fn meet(caller: &Tls, deputy: &Tls) -> (io::Result<Vec<u8>>, io::Result<Vec<u8>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let calls = async {
            let mut stream = caller.connect(TcpStream::connect(address).await?, 1).await?;
            stream.write_all(WORD).await?;
            let mut word = vec![0; WORD.len()];
            stream.read_exact(&mut word).await.map(|_| word)
        };
        let answers = async {
            let mut stream = deputy.accept(listener.accept().await?.0).await?;
            let mut word = vec![0; WORD.len()];
            stream.read_exact(&mut word).await?;
            stream.write_all(&word).await?;
            stream.shutdown().await.map(|()| word)
        };
        tokio::join!(calls, answers)
    }

    #[tokio::test]
    async fn only_deputies_of_the_same_batch_hear_each_other() {
        let (batch, other) = (Authority::new().unwrap(), Authority::new().unwrap());
        let first = tls(&batch, &batch.issue(1).unwrap());
        let (asked, heard) = meet(&tls(&batch, &batch.issue(2).unwrap()), &first).await;
        assert_eq!((asked.unwrap(), heard.unwrap()), (WORD.to_vec(), WORD.to_vec()));

        let an_hour_ago = now() - Duration::from_secs(3_600);
        let refused = [
            ("another batch's", tls(&batch, &other.issue(2).unwrap())),
            ("one that is out of date", tls(&batch, &batch.issue_until(2, an_hour_ago).unwrap())),
        ];
        for (whose, caller) in refused {
            let (asked, heard) = meet(&caller, &first).await;
            assert!(asked.is_err() && heard.is_err(), "{whose} certificate was good enough");
        }
    }

    #[tokio::test]
    async fn who_has_no_certificate_gets_no_answer() {
        let batch = Authority::new().unwrap();
        let first = tls(&batch, &batch.issue(1).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(batch.certificate.clone())).unwrap();
        let config = ClientConfig::builder_with_provider(first.connector.config().crypto_provider().clone());
        let config = config.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let stranger = Tls { connector: Arc::new(config).into(), ..first.clone() };
        let (asked, heard) = meet(&stranger, &first).await;
        assert!(asked.is_err() && heard.is_err());
    }

    #[tokio::test]
    async fn older_protocols_are_refused() {
        // A greeting of TLS 1.2 with one cipher suite and no extension.
        let greeting = [&[22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2f, 1, 0]].concat();
        let batch = Authority::new().unwrap();
        let first = tls(&batch, &batch.issue(1).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let calls = async {
            let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), Vec::new());
            stream.write_all(&greeting).await.unwrap();
            let _ = stream.read_to_end(&mut answer).await;
            answer
        };
        let (accepted, answer) =
            tokio::join!(async { first.accept(listener.accept().await.unwrap().0).await.map(drop) }, calls);
        assert!(accepted.is_err());
        assert_eq!((answer[0], answer.len()), (21, 7), "it got more than an alert");
    }

    #[tokio::test]
    async fn a_deputy_cannot_pose_as_another_one() {
        let batch = Authority::new().unwrap();
        let (second, third) = (tls(&batch, &batch.issue(2).unwrap()), tls(&batch, &batch.issue(3).unwrap()));
        let (asked, heard) = meet(&third, &second).await;
        assert!(asked.is_err() && heard.is_err(), "the second one was taken for the first");
    }

    #[tokio::test]
    async fn what_was_recorded_cannot_be_said_again() {
        let batch = Authority::new().unwrap();
        let (first, second) = (tls(&batch, &batch.issue(1).unwrap()), tls(&batch, &batch.issue(2).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, between) = (listener.local_addr().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let way = between.local_addr().unwrap();
        let listens = async {
            let (mut caller, mut deputy) =
                (between.accept().await.unwrap().0, TcpStream::connect(address).await.unwrap());
            let ((mut from, mut back), (mut answers, mut to)) = (caller.split(), deputy.split());
            let mut recorded = Vec::new();
            let records = async {
                let mut buffer = [0; 4_096];
                while let Ok(length @ 1..) = from.read(&mut buffer).await {
                    recorded.extend_from_slice(&buffer[..length]);
                    to.write_all(&buffer[..length]).await.unwrap();
                }
                to.shutdown().await
            };
            let _ = tokio::join!(records, copy(&mut answers, &mut back));
            recorded
        };
        let calls = async {
            let mut stream = second.connect(TcpStream::connect(way).await.unwrap(), 1).await.unwrap();
            stream.write_all(WORD).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let hears = async {
            let mut word = Vec::new();
            let mut stream = first.accept(listener.accept().await.unwrap().0).await.unwrap();
            stream.read_to_end(&mut word).await.unwrap();
            word
        };
        let (recorded, (), word) = tokio::join!(listens, calls, hears);
        assert_eq!(word, WORD);

        let says_again = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(&recorded).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        };
        let (accepted, ()) = tokio::join!(async { first.accept(listener.accept().await.unwrap().0).await }, says_again);
        assert!(accepted.is_err(), "a recording was taken for a deputy");
    }
}
