//! Issues the certificates with which the daemons of one batch authenticate each other.
//!
//! The client that detaches the batch is the certificate authority, and discards its key once each daemon has a certificate.
//! A daemon that is added later gets an authority of its own, which signs nothing else.
//! Certificates never expire: they are useless once the batch's daemons are gone, a service may run for years, and a wrong
//! clock must not partition the group.

use std::io;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd};

use crate::membership::NodeId;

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
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Returns the name in the certificate of a daemon.
pub(crate) fn server_name(id: NodeId) -> String {
    format!("node-{id}.titan")
}
