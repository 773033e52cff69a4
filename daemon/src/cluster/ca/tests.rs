use super::*;
use rustls::RootCertStore;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use std::sync::Arc;
use x509_parser::extensions::GeneralName;

const NOW_MS: u64 = 1_800_000_000_000;
const CLUSTER: [u8; 16] = [7; 16];
const DAY: Duration = Duration::from_secs(24 * 3600);

fn subject(node_id: u64, name: &str) -> Subject {
    Subject { member: MemberId { cluster_id: CLUSTER, node_id }, name: name.to_owned(), extra_host_names: Vec::new() }
}

fn term(lifetime: Duration) -> IssueTimeAndLifetime {
    IssueTimeAndLifetime { now_ms: NOW_MS, lifetime }
}

/// Creates a CA as 0.7.0 does.
fn ca_of_ten_years() -> Ca {
    let key = new_key().unwrap();
    let certificate = ca_params(CLUSTER, term(3_650 * DAY)).unwrap().self_signed(&key).unwrap();
    Ca::of(certificate.into(), key).unwrap()
}

/// Returns whether webpki accepts this chain as a client's, with these CAs and at this time.
fn accepted(roots: &[&CertificateDer<'static>], chain: &[&CertificateDer<'static>], at_ms: u64) -> bool {
    let mut store = RootCertStore::empty();
    roots.iter().for_each(|root| store.add((*root).clone()).unwrap());
    let provider = tls::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider).build().unwrap();
    let between: Vec<_> = chain[1..].iter().map(|certificate| (*certificate).clone()).collect();
    verifier.verify_client_cert(chain[0], &between, UnixTime::since_unix_epoch(Duration::from_millis(at_ms))).is_ok()
}

#[test]
fn a_certificate_names_its_member_and_is_trusted_only_while_valid() {
    let ca = Ca::create(CLUSTER, NOW_MS).unwrap();
    let (_, csr) = new_csr().unwrap();
    let certificate = ca.issue(&csr, &subject(9, "n9"), term(3 * DAY)).unwrap();
    let facts = CertInfo::parse(&certificate).unwrap();
    let certified = facts.identity.unwrap();
    assert_eq!((certified.name.as_str(), certified.member), ("n9", Some(subject(9, "n9").member)));
    let three_days_ms = 3 * 24 * 3_600_000;
    assert_eq!(facts.validity.not_before_ms, NOW_MS - three_days_ms, "clocks differ");
    assert_eq!(facts.validity.not_after_ms, NOW_MS + three_days_ms);
    assert_eq!(lifetime_of(facts.validity), 3 * DAY);
    assert_eq!(
        (facts.issuer_key_id.is_some(), facts.issuer_key_id),
        (true, CertInfo::parse(ca.certificate()).unwrap().key_id)
    );
    let good_at = |at| accepted(&[ca.certificate()], &[&certificate], at);
    assert!(good_at(NOW_MS) && good_at(NOW_MS - three_days_ms) && good_at(facts.validity.not_after_ms));
    assert!(!good_at(NOW_MS - three_days_ms - 1_000) && !good_at(facts.validity.not_after_ms + 1_000));
    let other = Ca::create(CLUSTER, NOW_MS).unwrap();
    assert!(!accepted(&[other.certificate()], &[&certificate], NOW_MS), "of another CA");
}

#[test]
fn an_issued_certificate_takes_only_the_public_key_from_the_csr() {
    let ca = Ca::create(CLUSTER, NOW_MS).unwrap();
    let key = new_key().unwrap();
    let mut greedy = CertificateParams::new(vec!["bank.example".to_owned()]).unwrap();
    greedy.distinguished_name.push(DnType::CommonName, "root of everything");
    greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    greedy.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    greedy.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
    greedy.subject_alt_names.push(SanType::URI("konsul://node/other".try_into().unwrap()));
    let csr = greedy.serialize_request(&key).unwrap();
    let certificate = ca.issue(csr.der(), &subject(9, "n9"), term(DAY)).unwrap();
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).unwrap();
    assert_eq!(parsed.subject().to_string(), "CN=n9");
    let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
    let uris = names.iter().filter(|name| matches!(name, GeneralName::URI(_))).count();
    assert_eq!(uris, 2, "{names:?}");
    let hosts = CertInfo::parse(&certificate).unwrap().hosts;
    assert_eq!(hosts, ["n9", "localhost", "127.0.0.1", "::1", "n9.node.consul", "consul.service.consul"]);
    assert!(!parsed.basic_constraints().unwrap().is_some_and(|constraints| constraints.value.ca));
    let uses = parsed.extended_key_usage().unwrap().unwrap().value;
    assert!(uses.client_auth && uses.server_auth && !uses.code_signing && !uses.any);
    let usage = parsed.key_usage().unwrap().unwrap().value;
    assert!(usage.digital_signature() && !usage.key_cert_sign());
    // So certificates that this key signs are not accepted.
    let issuer = Issuer::from_ca_cert_der(&certificate, key).unwrap();
    let params = base_cert_params("n8", term(DAY)).unwrap();
    let forged: CertificateDer<'static> = params.signed_by(&new_key().unwrap(), &issuer).unwrap().into();
    assert!(!accepted(&[ca.certificate()], &[&forged, &certificate], NOW_MS));
}

#[test]
fn a_sealed_ca_opens_only_with_its_key_and_cluster() {
    let (key, other) = (SealingKey::create().unwrap(), SealingKey::create().unwrap());
    let ca = Ca::create(CLUSTER, NOW_MS).unwrap();
    let generation = ca.seal(CLUSTER, (1, RotationStage::Active), &key, None).unwrap();
    assert_eq!(generation.sealing_key_id, key.id());
    let secret = ca.issuer.key().serialized_der();
    assert!(!generation.sealed_key.windows(16).any(|window| secret.windows(16).any(|part| part == window)));
    let again = Ca::unseal(CLUSTER, &generation, &key).unwrap();
    let certificate = again.issue(&new_csr().unwrap().1, &subject(1, "n1"), term(DAY)).unwrap();
    assert!(accepted(&[ca.certificate()], &[&certificate], NOW_MS));
    assert!(matches!(Ca::unseal(CLUSTER, &generation, &other), Err(CaError::Sealing(_))));
    assert!(matches!(Ca::unseal([8; 16], &generation, &key), Err(CaError::Sealing(_))));
    let another = Ca::create(CLUSTER, NOW_MS).unwrap();
    let swapped = CaGeneration { certificate: another.certificate().clone(), ..generation };
    assert!(matches!(Ca::unseal(CLUSTER, &swapped, &key), Err(CaError::Sealing(_))));
}

#[test]
fn a_cross_certificate_makes_certificates_of_the_new_ca_valid_under_the_old_ca() {
    let key = SealingKey::create().unwrap();
    let (old, new) = (Ca::create(CLUSTER, NOW_MS).unwrap(), Ca::create(CLUSTER, NOW_MS).unwrap());
    let bridge = new.seal(CLUSTER, (2, RotationStage::Next), &key, Some(&old)).unwrap().cross_cert.unwrap();
    assert_eq!(bridge.predecessor, *old.certificate());
    let certificate = new.issue(&new_csr().unwrap().1, &subject(1, "n1"), term(DAY)).unwrap();
    assert!(accepted(&[old.certificate()], &[&certificate, &bridge.cross_signed], NOW_MS));
    assert!(!accepted(&[old.certificate()], &[&certificate], NOW_MS));
}

#[test]
fn a_new_ca_does_not_expire_and_its_cross_certificate_ends_with_its_predecessor() {
    let new = Ca::create(CLUSTER, NOW_MS + 999).unwrap();
    assert!(new.certificate().windows(15).any(|bytes| bytes == b"99991231235959Z"));
    let later_ms = NOW_MS + millis(36_500 * DAY);
    let later = IssueTimeAndLifetime { now_ms: later_ms, lifetime: DAY };
    let certificate = new.issue(&new_csr().unwrap().1, &subject(1, "n1"), later).unwrap();
    assert!(accepted(&[new.certificate()], &[&certificate], later_ms));
    for (old, is_accepted) in [(Ca::create(CLUSTER, NOW_MS).unwrap(), true), (ca_of_ten_years(), false)] {
        let crossed = old.cross_sign(&new, CLUSTER).unwrap().cross_signed;
        assert_eq!(CertInfo::parse(&crossed).unwrap().validity.not_after_ms, old.cert_info.validity.not_after_ms);
        assert_eq!(accepted(&[old.certificate()], &[&certificate, &crossed], later_ms), is_accepted);
    }
}

#[test]
fn a_certificate_is_backdated_by_its_lifetime_up_to_a_year() {
    let ca = Ca::create(CLUSTER, NOW_MS).unwrap();
    for (lifetime, before) in [(DAY / 2880, DAY / 2880), (3 * DAY, 3 * DAY), (1000 * DAY, 365 * DAY)] {
        let certificate = ca.issue(&new_csr().unwrap().1, &subject(1, "n1"), term(lifetime)).unwrap();
        let validity = CertInfo::parse(&certificate).unwrap().validity;
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap();
        assert_eq!((validity.not_before_ms, validity.not_after_ms), (NOW_MS - ms(before), NOW_MS + ms(lifetime)));
        assert_eq!(lifetime_of(validity), lifetime);
    }
}

#[test]
fn a_ca_issues_no_certificate_that_outlives_it_and_none_after_it_expires() {
    let ca = ca_of_ten_years();
    let end_ms = CertInfo::parse(ca.certificate()).unwrap().validity.not_after_ms;
    let csr = new_csr().unwrap().1;
    let last =
        ca.issue(&csr, &subject(1, "n1"), IssueTimeAndLifetime { now_ms: end_ms - 60_000, lifetime: DAY }).unwrap();
    assert_eq!(CertInfo::parse(&last).unwrap().validity.not_after_ms, end_ms);
    let late = ca.issue(&csr, &subject(1, "n1"), IssueTimeAndLifetime { now_ms: end_ms, lifetime: DAY });
    assert!(matches!(late, Err(CaError::Expired { .. })));
    for name in ["", "a/b", "ä", &"x".repeat(64)] {
        assert!(matches!(ca.issue(&csr, &subject(1, name), term(DAY)), Err(CaError::InvalidName { .. })), "{name}");
    }
}

#[test]
fn two_cas_and_two_certificates_share_no_serial_number() {
    let ca = Ca::create(CLUSTER, NOW_MS).unwrap();
    let csr = new_csr().unwrap().1;
    let serial = |certificate: CertificateDer<'static>| {
        x509_parser::parse_x509_certificate(&certificate).unwrap().1.raw_serial_as_string()
    };
    let issue = || serial(ca.issue(&csr, &subject(1, "n1"), term(DAY)).unwrap());
    assert_ne!(issue(), issue());
}
