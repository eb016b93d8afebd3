//! Mutual TLS between the daemons of one batch.
//!
//! The client that detaches the batch is the certificate authority, and discards its key once each daemon has a certificate.
//! A daemon that is added later gets an authority of its own, which signs nothing else.
//! Certificates never expire: they are useless once the batch's daemons are gone, a service may run for years, and a wrong
//! clock must not partition the group.

use std::io;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use titan_raft::{Duplex, Stream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::membership::{Membership, NodeId};

pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) certificate: Vec<u8>,
}

pub(crate) struct Identity {
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

impl Authority {
    pub(crate) fn new() -> io::Result<Self> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = params(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).map_err(io::Error::other)?.der().to_vec();
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    pub(crate) fn issue(&self, id: NodeId) -> io::Result<Identity> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = params(vec![server_name(id)])?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(io::Error::other)?.der().to_vec();
        Ok(Identity { certificate, key: key.serialize_der() })
    }
}

fn params(names: Vec<String>) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(io::Error::other)?;
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 12, 31));
    Ok(params)
}

fn server_name(id: NodeId) -> String {
    format!("node-{id}.titan")
}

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
