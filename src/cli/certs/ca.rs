//! A certificate authority in a folder, which `oncekey certs ca` or another tool has created.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use oncekey_cli::output;
use oncekey_http::{Pem, PemError, file};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams,
};
use rustls::pki_types::CertificateDer;
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{
    CertificateRevocationList, FromDer as _, ParsedExtension, X509Certificate, X509Error,
};

/// Certificates and revocation lists are backdated by this much, so that a machine whose clock is
/// behind accepts them at once.
pub(super) const SKEW: Duration = Duration::hours(1);
pub(super) const CRL_FILE: &str = "crl.pem";

pub(super) struct Ca {
    dir: PathBuf,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    expires: OffsetDateTime,
}

pub(super) struct Issued {
    pub(super) pem: String,
    pub(super) key: KeyPair,
    pub(super) until: time::Date,
}

/// The content of a file of revocation lists, as one CA sees it.
#[derive(Default)]
struct Lists {
    /// When the CA has revoked each serial number.
    revoked: BTreeMap<Vec<u8>, OffsetDateTime>,
    /// The highest number of its lists.
    number: u64,
    /// The lists of other CAs, in DER.
    foreign: Vec<Vec<u8>>,
}

impl Ca {
    /// Opens the CA whose key is in `dir`. During a rotation, ca.pem has other CAs, too.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let (path, key_path) = (dir.join("ca.pem"), dir.join("ca-key.pem"));
        ensure!(path.exists(), "there is no {path:?}; create a CA with `oncekey certs ca`");
        let mut pem = read(&path)?;
        pem.append(read(&key_path)?);
        let (certificates, key) = pem
            .into_chain_and_key()
            .map_err(|error| anyhow!("{path:?} with {key_path:?} {error}"))?;
        let key = KeyPair::try_from(&key)
            .with_context(|| format!("{key_path:?} has a kind of key that is not supported"))?;

        // A CA that was renewed with the same key has several certificates.
        let mut own = Vec::new();
        for der in &certificates {
            let certificate = parse(der, &path)?;
            if *certificate.public_key().subject_public_key.data == *key.public_key_raw() {
                ensure!(certificate.is_ca(), "{path:?} is not the certificate of a CA");
                own.push((certificate.validity().not_after.to_datetime(), der));
            }
        }
        let Some((expires, der)) = own.into_iter().max_by_key(|(expires, _)| *expires) else {
            bail!("{key_path:?} is not the key of a certificate in {path:?}");
        };
        ensure!(expires > OffsetDateTime::now_utc(), "the CA in {dir:?} has expired");

        let issuer = Issuer::from_ca_cert_der(der, key)
            .with_context(|| format!("the CA in {dir:?} is not supported"))?;
        Ok(Self { dir: dir.to_owned(), certificate: der.clone(), issuer, expires })
    }

    /// Generates a key, and signs a certificate for it. The certificate expires no later than the
    /// CA.
    pub(super) fn issue(&self, mut params: CertificateParams, name: &str) -> Result<Issued> {
        params.not_after = params.not_after.min(self.expires);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name.push(DnType::CommonName, name);

        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        self.check_name(parse(certificate.der(), &self.dir)?.issuer().as_raw())?;

        // Those who trust only the root need an intermediate CA in the chain.
        let own = parse(&self.certificate, &self.dir)?;
        let intermediate = (own.subject() != own.issuer()).then(|| self.certificate.to_vec());
        let pem =
            encode("CERTIFICATE", [certificate.der().to_vec()].into_iter().chain(intermediate));
        Ok(Issued { pem, key, until: params.not_after.date() })
    }

    /// Creates the revocation list of a new CA.
    pub(super) fn create_list(&self) -> Result<()> {
        self.write_lists(Lists::default())
    }

    /// Revokes the certificates in the file `path`, and returns their subjects.
    pub(super) fn revoke(&self, path: &Path) -> Result<Vec<String>> {
        let own = parse(&self.certificate, &self.dir)?;
        let mut lists = self.read_lists(&own)?;
        let mut subjects = Vec::new();

        for der in &read(path)?.certificates {
            // A file often has the CAs above its certificate, too.
            let certificate = parse(der, path)?;
            if certificate.is_ca() {
                continue;
            }

            let is_ours = certificate.issuer().as_raw() == own.subject().as_raw()
                && is_signed(&certificate.verify_signature(Some(own.public_key())));
            ensure!(is_ours, "{path:?} is not from the CA in {:?}", self.dir);
            let serial = certificate.raw_serial().to_vec();
            lists.revoked.entry(serial).or_insert_with(OffsetDateTime::now_utc);
            subjects.push(certificate.subject().to_string());
        }

        ensure!(
            !subjects.is_empty(),
            "{path:?} has no certificate of a node or an operator. A CA cannot be revoked; rotate it \
             (docs/operate/tls.md)"
        );
        self.write_lists(lists)?;
        Ok(subjects)
    }

    /// Reads the lists in the folder. If the CA has none, we fail instead of starting a new one,
    /// which would make all certificates that were revoked earlier valid again.
    fn read_lists(&self, own: &X509Certificate<'_>) -> Result<Lists> {
        let path = self.dir.join(CRL_FILE);
        ensure!(
            path.exists(),
            "there is no {path:?}; put the CA's list there or, if it has never revoked anything, \
             create one with `oncekey certs ca`"
        );
        let all = read(&path)?.into_revocation_lists().map_err(|error| unfit(&path, error))?;

        let mut lists = Lists::default();
        for der in &all {
            let (_, list) = CertificateRevocationList::from_der(der)
                .with_context(|| format!("{path:?} has a list that cannot be parsed"))?;
            let is_ours = list.issuer().as_raw() == own.subject().as_raw()
                && is_signed(&list.verify_signature(own.public_key()));
            if !is_ours {
                lists.foreign.push(der.to_vec());
                continue;
            }

            let number = list.crl_number().and_then(|number| number.try_into().ok());
            lists.number = lists.number.max(number.unwrap_or(0));
            for entry in list.iter_revoked_certificates() {
                let time = entry.revocation_date.to_datetime();
                lists.revoked.insert(entry.raw_serial().to_vec(), time);
            }
        }

        ensure!(lists.foreign.len() < all.len(), "{path:?} is not from the CA in {:?}", self.dir);
        Ok(lists)
    }

    /// Signs a new list, and replaces the file with it and the lists of other CAs.
    fn write_lists(&self, Lists { revoked, number, foreign }: Lists) -> Result<()> {
        let entries = revoked.into_iter().map(|(serial, revocation_time)| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: OffsetDateTime::now_utc() - SKEW,
            next_update: self.expires,
            crl_number: number.saturating_add(1).into(),
            issuing_distribution_point: None,
            revoked_certs: entries.collect(),
            key_identifier_method: self.key_identifier()?,
        };
        let list = list.signed_by(&self.issuer).context("the CA cannot sign a revocation list")?;
        self.check_name(CertificateRevocationList::from_der(list.der())?.1.issuer().as_raw())?;

        let text = encode("X509 CRL", foreign.into_iter().chain([list.der().to_vec()]));
        let path = self.dir.join(CRL_FILE);
        let draft = path.with_extension(format!("{:08x}.new", rand::random::<u32>()));
        output::file(&draft, 0o644, text.as_bytes())?;
        fs::rename(draft, &path).with_context(|| format!("cannot replace {}", path.display()))
    }

    /// The identifier by which openssl finds the CA of a list. Each tool derives it differently.
    fn key_identifier(&self) -> Result<KeyIdMethod> {
        let own = parse(&self.certificate, &self.dir)?;
        let found = own.extensions().iter().find_map(|one| match one.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        Ok(found.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified))
    }

    /// Fails unless `issuer` is exactly the CA's name. rcgen keeps one attribute of each type, and
    /// nobody would accept what it signs under a shortened name.
    fn check_name(&self, issuer: &[u8]) -> Result<()> {
        ensure!(
            parse(&self.certificate, &self.dir)?.subject().as_raw() == issuer,
            "the name of the CA in {:?} repeats an attribute, such as DC or OU, which this command \
             cannot write; use the tool that has created the CA",
            self.dir
        );
        Ok(())
    }
}

/// Generates a P-256 key. The default of rcgen differs between its versions, and with P-384 each
/// TLS handshake would take several times as much CPU time.
pub(super) fn generate_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// Whether a signature is right, or has an algorithm that x509-parser lacks, such as that of P-521.
fn is_signed(verified: &Result<(), X509Error>) -> bool {
    *verified != Err(X509Error::SignatureVerificationError)
}

fn encode(label: &str, blocks: impl Iterator<Item = Vec<u8>>) -> String {
    let blocks = Vec::from_iter(blocks.map(|der| pem::Pem::new(label, der)));
    pem::encode_many_config(&blocks, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
}

fn read(path: &Path) -> Result<Pem> {
    Pem::parse(&file::read(path)?).map_err(|error| unfit(path, error))
}

fn unfit(path: &Path, error: PemError) -> anyhow::Error {
    anyhow!("{path:?} {error}")
}

fn parse<'a>(der: &'a CertificateDer<'_>, path: &Path) -> Result<X509Certificate<'a>> {
    let parsed = X509Certificate::from_der(der);
    Ok(parsed.with_context(|| format!("{path:?} has a certificate that cannot be parsed"))?.1)
}
