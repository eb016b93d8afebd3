//! Mutual TLS between the daemons of one batch.

use std::io;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use titan_raft::{Duplex, Stream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificates::server_name;
use crate::membership::{Membership, NodeId};

/// One daemon's end of its connections.
pub(crate) struct Tls {
    pub(crate) membership: Membership,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    pub(crate) fn new(membership: Membership) -> io::Result<Self> {
        #[expect(deprecated, reason = "the provider with post-quantum key exchange takes minutes to build")]
        let provider: Arc<CryptoProvider> = ring::default_provider().into();
        let mut roots = RootCertStore::empty();
        let added = membership.nodes.iter().filter_map(|node| node.own_authority.as_ref());
        for authority in [&membership.authority].into_iter().chain(added) {
            roots.add(CertificateDer::from(authority.clone())).map_err(io::Error::other)?;
        }
        let roots = Arc::new(roots);
        let node =
            membership.node(membership.id).ok_or_else(|| io::Error::other("this host is not part of the batch"))?;
        let chain = || vec![CertificateDer::from(node.certificate.clone())];
        let key = || PrivatePkcs8KeyDer::from(membership.key.clone()).into();
        let versions = &[&rustls::version::TLS13];
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier.build().map_err(io::Error::other)?)
            .with_single_cert(chain(), key())
            .map_err(io::Error::other)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain(), key())
            .map_err(io::Error::other)?;
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into(), membership })
    }

    /// Completes the handshake, and returns which daemon has connected.
    pub(crate) async fn accept(&self, stream: impl Duplex + 'static) -> io::Result<(NodeId, Stream)> {
        let stream = self.acceptor.accept(stream).await?;
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let mut nodes = self.membership.ids().zip(&self.membership.nodes);
        let peer = nodes.find(|(_, node)| presented.is_some_and(|presented| **presented == node.certificate[..]));
        Ok((peer.ok_or(io::ErrorKind::PermissionDenied)?.0, Box::new(stream)))
    }

    /// Completes the handshake with the daemon `id`, and refuses any other.
    pub(crate) async fn connect(&self, stream: impl Duplex + 'static, id: NodeId) -> io::Result<Stream> {
        let name = ServerName::try_from(server_name(id)).map_err(io::Error::other)?;
        Ok(Box::new(self.connector.connect(name, stream).await?))
    }
}

#[cfg(test)]
pub(crate) mod tests;
