//! Tests with valid and hostile tokens. The tests sign them manually, because libraries refuse to create most
//! of them.

mod issuers;

use flotilla_proto::access::Right;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair};
use serde_json::{Value, json};

use super::*;
use crate::credentials::Keys;
use crate::jwt::{JwtOptions, TOKEN_BYTES_MAX, TokenValidator};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Encodes base64url without padding.
fn encode(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let bits =
            group.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        let digits = (0..=group.len()).map(|n| (bits >> (18 - 6 * n)) as usize & 63);
        text.extend(digits.map(|digit| char::from(DIGITS[digit])));
    }
    text
}

/// Keys of each kind, and a validation that accepts them.
struct TokenFixture {
    ec: EcdsaKeyPair,
    rsa: Option<RsaKeyPair>,
    rsa_pem: String,
    tokens: TokenValidator,
    folder: TestFolder,
}

fn pem(kind: &str, der: &[u8]) -> String {
    let text = encode(der).replace('-', "+").replace('_', "/");
    let text = format!("{text}{}", "=".repeat((4 - text.len() % 4) % 4));
    format!("-----BEGIN {kind}-----\n{text}\n-----END {kind}-----\n")
}

impl TokenFixture {
    fn new(issuer: &str) -> TokenFixture {
        let folder = TestFolder::new();
        let ec = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        // The RSA key was created with `openssl genpkey`, because no dependency can generate one.
        let rsa_der = rustls::pki_types::PrivatePkcs8KeyDer::from(RSA.to_vec());
        let rsa = RsaKeyPair::from_pkcs8(rsa_der.secret_pkcs8_der()).unwrap();
        let rsa_pair = rcgen::KeyPair::try_from(&rsa_der).unwrap();
        let rsa_pem = pem("PUBLIC KEY", &rcgen::PublicKeyData::subject_public_key_info(&rsa_pair));
        let ec_pem = pem("PUBLIC KEY", &rcgen::PublicKeyData::subject_public_key_info(&ec));
        let random = ring::rand::SystemRandom::new();
        let options = JwtOptions {
            hs_secret_file: Some(folder.put("hs", SECRET)),
            rs_public_key_file: Some(folder.put("rs.pem", &rsa_pem)),
            es_public_key_file: Some(folder.put("es.pem", &ec_pem)),
            audience: "flotilla".to_owned(),
            issuer: issuer.to_owned(),
        };
        let ec =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &ec.serialize_der(), &random).unwrap();
        TokenFixture { ec, rsa: Some(rsa), rsa_pem, tokens: TokenValidator::open(&options).unwrap(), folder }
    }

    /// Signs both parts with the algorithm `signer`, independent of the header.
    fn sign(&self, signer: &str, header: &Value, claims: &Value) -> String {
        let text =
            format!("{}.{}", encode(header.to_string().as_bytes()), encode(claims.to_string().as_bytes()));
        let random = ring::rand::SystemRandom::new();
        let hmac = |key: &[u8]| {
            let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key);
            ring::hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
        };
        let signed = match signer {
            "hs" => hmac(SECRET.as_bytes()),
            "hs by the public key" => hmac(self.rsa_pem.as_bytes()),
            "rs" => {
                let rsa = self.rsa.as_ref().unwrap();
                let mut signed = vec![0; rsa.public().modulus_len()];
                rsa.sign(&RSA_PKCS1_SHA256, &random, text.as_bytes(), &mut signed).unwrap();
                signed
            }
            "es" => self.ec.sign(&random, text.as_bytes()).unwrap().as_ref().to_vec(),
            _ => Vec::new(),
        };
        format!("{text}.{}", encode(&signed))
    }

    fn find(&self, token: &str) -> Result<Arc<flotilla_proto::access::Caller>, String> {
        let revoked = br#"{"version":1,"revoked_tokens":["gone"]}"#;
        self.tokens.validate(token, &Keys::parse(revoked).unwrap())
    }
}

fn head(algorithm: &str) -> Value {
    json!({"alg": algorithm, "typ": "JWT"})
}

fn claims(change: impl Fn(&mut Value)) -> Value {
    let exp = crate::unix_seconds() + 1_000;
    let mut claims = json!({
        "sub": "ann", "role": "write", "collections": ["docs", "logs-*"], "tenant": "acme", "aud": "flotilla",
        "iss": "here", "exp": exp, "jti": "t1",
    });
    change(&mut claims);
    claims
}

#[test]
fn valid_tokens_identify_the_caller() {
    let fixture = TokenFixture::new("here");
    for (signer, algorithm) in [("hs", "HS256"), ("rs", "RS256"), ("es", "ES256")] {
        let caller = fixture.find(&fixture.sign(signer, &head(algorithm), &claims(|_| ()))).unwrap();
        assert_eq!((caller.name.as_str(), caller.tenant.as_deref()), ("token of ann", Some("acme")));
        assert!(
            caller.has_right_on(Right::Write, "logs-1")
                && !caller.has_right_on(Right::Read, "x")
                && !caller.has_right(Right::Admin)
        );
    }
    let unrestricted = claims(|claims| drop(claims.as_object_mut().unwrap().remove("collections")));
    assert!(
        fixture
            .find(&fixture.sign("es", &head("ES256"), &unrestricted))
            .unwrap()
            .has_right_on_all(Right::Write)
    );
}

// Microsoft's "Access token claims reference" describes `uti` as the equivalent of `jti`.
#[test]
fn token_of_entra_is_revoked_by_its_uti() {
    let fixture = TokenFixture::new("here");
    let find = |id: &str| {
        let claims = claims(|claims| {
            claims.as_object_mut().unwrap().remove("jti");
            claims["uti"] = json!(id);
        });
        fixture.find(&fixture.sign("rs", &head("RS256"), &claims))
    };
    assert_eq!(find("t1").unwrap().token_id.as_deref(), Some("t1"));
    assert_eq!(find("gone").unwrap_err(), "the token is revoked");
}

#[test]
fn misspelled_restriction_is_rejected() {
    let fixture = TokenFixture::new("here");
    for name in ["collection", "rowFilter", "row-filter", "hidden_field", "hiddenFields"] {
        let misspelled = claims(|claims| {
            claims[name] = claims.as_object_mut().unwrap().remove("collections").unwrap();
        });
        let error = fixture.find(&fixture.sign("hs", &head("HS256"), &misspelled)).unwrap_err();
        assert!(error.contains("restricts nothing"), "{error}");
    }
}

#[test]
fn invalid_tokens_are_rejected_without_revealing_content() {
    let fixture = TokenFixture::new("here");
    let now = crate::unix_seconds();
    let with = |name: &'static str, value: Value| claims(move |claims| claims[name] = value.clone());
    let without =
        |name: &'static str| claims(move |claims| drop(claims.as_object_mut().unwrap().remove(name)));
    let good = fixture.sign("hs", &head("HS256"), &claims(|_| ()));
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let parts: Vec<&str> = good.split('.').collect();
    let mut table = vec![
        ("none", fixture.sign("", &head("none"), &claims(|_| ()))),
        ("None", fixture.sign("", &head("None"), &claims(|_| ()))),
        ("no signature", format!("{signed}.")),
        ("no third part", signed.to_owned()),
        ("four parts", format!("{good}.x")),
        ("another signature", format!("{signed}.{}", encode(&[7; 32]))),
        (
            "a bit of the signature",
            format!("{signed}.{}{}", if signature.starts_with('A') { 'B' } else { 'A' }, &signature[1..]),
        ),
        (
            "other claims under the signature",
            format!(
                "{}.{}.{}",
                parts[0],
                encode(with("role", json!("admin")).to_string().as_bytes()),
                parts[2]
            ),
        ),
        ("the public key as a secret", fixture.sign("hs by the public key", &head("HS256"), &claims(|_| ()))),
        (
            "RS256 in the header, HS256 by its key",
            fixture.sign("hs by the public key", &head("RS256"), &claims(|_| ())),
        ),
        ("ES256 in the header, RS256 below", fixture.sign("rs", &head("ES256"), &claims(|_| ()))),
        ("HS512", fixture.sign("hs", &head("HS512"), &claims(|_| ()))),
        ("no algorithm", fixture.sign("hs", &json!({"typ": "JWT"}), &claims(|_| ()))),
        ("critical headers", fixture.sign("hs", &json!({"alg": "HS256", "crit": ["exp"]}), &claims(|_| ()))),
        ("expired", fixture.sign("hs", &head("HS256"), &with("exp", json!(now - 100)))),
        ("no exp", fixture.sign("hs", &head("HS256"), &without("exp"))),
        ("exp as text", fixture.sign("hs", &head("HS256"), &with("exp", json!("tomorrow")))),
        ("not yet", fixture.sign("hs", &head("HS256"), &with("nbf", json!(now + 500)))),
        ("another audience", fixture.sign("hs", &head("HS256"), &with("aud", json!("canary")))),
        ("other audiences", fixture.sign("hs", &head("HS256"), &with("aud", json!(["a", "b"])))),
        ("no audience", fixture.sign("hs", &head("HS256"), &without("aud"))),
        ("another issuer", fixture.sign("hs", &head("HS256"), &with("iss", json!("canary")))),
        ("no issuer", fixture.sign("hs", &head("HS256"), &without("iss"))),
        ("revoked", fixture.sign("hs", &head("HS256"), &with("jti", json!("gone")))),
        ("no role", fixture.sign("hs", &head("HS256"), &without("role"))),
        ("an unknown role", fixture.sign("hs", &head("HS256"), &with("role", json!("root")))),
        ("no collection", fixture.sign("hs", &head("HS256"), &with("collections", json!([])))),
        ("collections as text", fixture.sign("hs", &head("HS256"), &with("collections", json!("*")))),
        ("an empty subject", fixture.sign("hs", &head("HS256"), &with("sub", json!("")))),
        ("a list instead of claims", fixture.sign("hs", &head("HS256"), &json!([1, 2]))),
        ("no base64", "a!.b!.c!".to_owned()),
        ("dots", "..".to_owned()),
        ("huge", fixture.sign("hs", &head("HS256"), &with("sub", json!("x".repeat(TOKEN_BYTES_MAX))))),
    ];
    table.push(("deep", fixture.sign("hs", &head("HS256"), &with("sub", nested(200)))));
    for (case, token) in table {
        let error = fixture.find(&token).expect_err(case);
        assert!(!error.contains("canary") && !error.contains("ann"), "{case}: {error}");
    }
    assert!(fixture.find(&good).is_ok());
    let any = TokenFixture::new("");
    assert!(any.find(&any.sign("hs", &head("HS256"), &without("iss"))).is_ok());
}

#[test]
fn cached_signature_is_valid_only_with_its_key_and_its_claims() {
    let fixture = TokenFixture::new("");
    for (signer, algorithm) in [("rs", "RS256"), ("es", "ES256")] {
        let token = fixture.sign(signer, &head(algorithm), &claims(|_| ()));
        let admin = fixture.sign(signer, &head(algorithm), &claims(|claims| claims["role"] = json!("admin")));
        let [(message, signature), (other_message, other_signature)] =
            [&token, &admin].map(|token| token.rsplit_once('.').unwrap());
        for _ in 0..2 {
            assert!(fixture.find(&token).is_ok() && fixture.find(&admin).is_ok());
            assert!(fixture.find(&format!("{other_message}.{signature}")).is_err());
            assert!(fixture.find(&format!("{message}.{other_signature}")).is_err());
        }
        let revoked = Keys::parse(br#"{"version":1,"revoked_tokens":["t1"]}"#).unwrap();
        assert!(fixture.tokens.validate(&token, &revoked).is_err());
        // All fixtures have the same key for RSA.
        assert_eq!(TokenFixture::new("").find(&token).is_ok(), signer == "rs");
    }
}

#[test]
fn every_key_of_a_pem_file_verifies() {
    let signers = [(); 3].map(|()| TokenFixture::new(""));
    let files =
        signers[..2].iter().map(|signer| std::fs::read_to_string(signer.folder.0.path().join("es.pem")));
    let both = signers[0].folder.put("both.pem", files.collect::<Result<String, _>>().unwrap());
    let options = JwtOptions {
        es_public_key_file: Some(both),
        audience: "flotilla".to_owned(),
        ..JwtOptions::default()
    };
    let validator = TokenValidator::open(&options).unwrap();
    let tokens = signers.map(|signer| signer.sign("es", &head("ES256"), &claims(|_| ())));
    assert_eq!(tokens.map(|token| validator.validate(&token, &Keys::default()).is_ok()), [true, true, false]);
}

fn nested(depth: usize) -> Value {
    (0..depth).fold(json!(1), |inner, _| json!([inner]))
}

#[test]
fn invalid_keys_and_a_missing_audience_are_rejected() {
    let folder = TestFolder::new();
    let ec = pem(
        "PUBLIC KEY",
        &rcgen::PublicKeyData::subject_public_key_info(
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        ),
    );
    let short = folder.put("short", "short");
    let ec = folder.put("ec", ec);
    let none = folder.put("none", "canary");
    let options = || JwtOptions { audience: "a".to_owned(), ..JwtOptions::default() };
    for (expected, options) in [
        ("at least 32 bytes", JwtOptions { hs_secret_file: Some(short), ..options() }),
        ("no PEM block", JwtOptions { rs_public_key_file: Some(none), ..options() }),
        ("does not fit RS256", JwtOptions { rs_public_key_file: Some(ec.clone()), ..options() }),
        ("security.jwt.audience", JwtOptions { es_public_key_file: Some(ec), ..JwtOptions::default() }),
    ] {
        let error = TokenValidator::open(&options).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("canary"), "{error}");
    }
}

/// A 2,048-bit key for these tests only.
const RSA: &[u8] = include_bytes!("rsa.pk8");
