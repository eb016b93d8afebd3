//! Mutual TLS between the daemons of one batch.

use std::io;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use titan_raft::{BoxedStream, Duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificates::server_name;
use crate::membership::{Membership, NodeId};

/// One daemon's TLS configuration, for both incoming and outgoing connections.
pub(crate) struct TlsEndpoint {
    pub(crate) membership: Membership,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl TlsEndpoint {
    pub(crate) fn new(membership: Membership) -> io::Result<Self> {
        #[expect(deprecated, reason = "the provider with post-quantum key exchange takes minutes to build")]
        let provider: Arc<CryptoProvider> = ring::default_provider().into();
        let mut roots = RootCertStore::empty();
        // A daemon that was added to the running batch has its own certificate authority (CA), which is trusted too.
        let dedicated_ca_certificates =
            membership.nodes.iter().filter_map(|node| node.dedicated_ca_certificate.as_ref());
        for ca_certificate in [&membership.ca_certificate].into_iter().chain(dedicated_ca_certificates) {
            roots.add(CertificateDer::from(ca_certificate.clone())).map_err(io::Error::other)?;
        }
        let roots = Arc::new(roots);
        let local_node =
            membership.node(membership.id).ok_or_else(|| io::Error::other("this host is not part of the batch"))?;
        let chain = || vec![CertificateDer::from(local_node.certificate.clone())];
        let key = || PrivatePkcs8KeyDer::from(membership.private_key.clone()).into();
        let versions = &[&rustls::version::TLS13];
        let verifier_builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let server_config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier_builder.build().map_err(io::Error::other)?)
            .with_single_cert(chain(), key())
            .map_err(io::Error::other)?;
        let client_config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain(), key())
            .map_err(io::Error::other)?;
        Ok(Self { acceptor: Arc::new(server_config).into(), connector: Arc::new(client_config).into(), membership })
    }

    /// Performs the server side of the handshake. Returns the ID of the authenticated peer and the stream.
    pub(crate) async fn accept(&self, stream: impl Duplex + 'static) -> io::Result<(NodeId, BoxedStream)> {
        let stream = self.acceptor.accept(stream).await?;
        // Identify the peer by its exact certificate. A signature from a trusted CA is not enough.
        let peer_certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let mut nodes = self.membership.ids().zip(&self.membership.nodes);
        let peer = nodes.find(|(_, node)| {
            peer_certificate.is_some_and(|peer_certificate| **peer_certificate == node.certificate[..])
        });
        Ok((peer.ok_or(io::ErrorKind::PermissionDenied)?.0, Box::new(stream)))
    }

    /// Performs the client side of the handshake. Fails unless the server is daemon `id`.
    pub(crate) async fn connect(&self, stream: impl Duplex + 'static, id: NodeId) -> io::Result<BoxedStream> {
        let name = ServerName::try_from(server_name(id)).map_err(io::Error::other)?;
        Ok(Box::new(self.connector.connect(name, stream).await?))
    }
}

#[cfg(test)]
pub(crate) mod tests;
