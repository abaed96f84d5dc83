//! Tests of identities in certificates, and of damaged certificates.

use proptest::prelude::*;
use rcgen::{DistinguishedName, DnValue, PublicKeyData as _, SerialNumber};
use rustls::pki_types::CertificateDer;

use super::*;
use crate::der;
use crate::tls::{CertificateRole, Identity};

/// Object identifier 2.5.4.3, for a second common name. The library supports only one of each kind.
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

fn certificate(names: Vec<(DnType, DnValue)>, uris: &[&str], serial: &[u8]) -> CertificateDer<'static> {
    let mut params = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    names.into_iter().for_each(|(kind, name)| params.distinguished_name.push(kind, name));
    params.subject_alt_names.extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
    params.serial_number = Some(SerialNumber::from_slice(serial));
    params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
}

fn name(text: &str) -> DnValue {
    DnValue::Utf8String(text.to_owned())
}

fn identity(name: &str, role: Option<CertificateRole>) -> Option<Identity> {
    Some(Identity { name: name.to_owned(), role })
}

#[test]
fn serial_number_replaces_a_missing_common_name() {
    let organization = (DnType::OrganizationName, name("acme"));
    let wide_name = (DnType::CommonName, DnValue::BmpString("wide".try_into().unwrap()));
    for names in [vec![], vec![organization.clone()], vec![wide_name.clone()]] {
        assert_eq!(Identity::read(&certificate(names, &[], &[1, 0xab, 0])), identity("01:ab:00", None));
    }
    let second =
        (DnType::CustomDnType(COMMON_NAME.to_vec()), DnValue::PrintableString("n 2".try_into().unwrap()));
    assert_eq!(
        Identity::read(&certificate(vec![wide_name, organization, second], &[], &[1])),
        identity("n 2", None)
    );
}

#[test]
fn role_requires_an_exact_uri() {
    let node = Some(CertificateRole::Node);
    for (uris, role) in [
        (vec!["flotilla://node"], node),
        (vec!["https://a", "flotilla://router"], Some(CertificateRole::Router)),
        (vec!["flotilla://router", "flotilla://node"], node),
        (vec!["flotilla://node/", "flotilla://nod"], None),
    ] {
        let read = Identity::read(&certificate(vec![(DnType::CommonName, name("n1"))], &uris, &[1]));
        assert_eq!(read, identity("n1", role), "{uris:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn common_names_are_parsed(common in ".{0,300}", locality in ".{0,300}") {
        let names = vec![(DnType::LocalityName, name(&locality)), (DnType::CommonName, name(&common))];
        prop_assert_eq!(Identity::read(&certificate(names, &[], &[1])), identity(&common, None));
    }

    #[test]
    fn damaged_certificates_never_panic(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        noise in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let valid = certificate(vec![(DnType::CommonName, name("n1"))], &["flotilla://node"], &[1]);
        let subject = webpki::EndEntityCert::try_from(&valid).unwrap().subject().to_vec();
        let key = KeyPair::generate().unwrap().subject_public_key_info();
        prop_assert!((0..key.len()).all(|len| der::public_key(&key[..len]).is_none()));
        for mut bytes in [valid.to_vec(), subject, key, noise] {
            if !bytes.is_empty() {
                changes.iter().for_each(|(index, byte)| *index.get_mut(&mut bytes) = *byte);
            }
            let _ = (der::common_name(&bytes), der::public_key(&bytes));
            let _ = Identity::read(&CertificateDer::from(bytes));
        }
    }
}
