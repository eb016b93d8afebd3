//! Issues the TLS certificates with which the daemons of a batch authenticate each other.
//!
//! The client that detaches the batch acts as the certificate authority (CA), and discards the CA key once every daemon
//! has a certificate. A daemon that is added later therefore gets a dedicated CA, which signs no other certificate.
//!
//! Certificates never expire, for three reasons: they are useless once the batch's daemons have exited, a service may
//! run for years, and an incorrect clock must not partition the Raft group.

use std::io;

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256,
    date_time_ymd,
};

use crate::membership::NodeId;

pub(crate) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) certificate: Vec<u8>,
}

/// The certificate and the private key of one daemon, both DER-encoded.
pub(crate) struct DaemonIdentity {
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

impl CertificateAuthority {
    pub(crate) fn new() -> io::Result<Self> {
        let key = generate_key()?;
        let mut params = non_expiring_params(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).map_err(io::Error::other)?.der().to_vec();
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    pub(crate) fn issue(&self, id: NodeId) -> io::Result<DaemonIdentity> {
        let key = generate_key()?;
        let mut params = non_expiring_params(vec![server_name(id)])?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(io::Error::other)?.der().to_vec();
        Ok(DaemonIdentity { certificate, key: key.serialize_der() })
    }
}

/// P-256 is as strong as the key exchange, X25519. With rcgen's default, P-384, a handshake is several times slower.
fn generate_key() -> io::Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)
}

fn non_expiring_params(dns_names: Vec<String>) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new(dns_names).map_err(io::Error::other)?;
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Returns the DNS name in the certificate of daemon `id`.
pub(crate) fn server_name(id: NodeId) -> String {
    format!("node-{id}.titan")
}
