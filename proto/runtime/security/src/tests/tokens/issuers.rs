//! Tests of OpenID Connect with a provider in memory and a paused clock. The console's tests use a real one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_proto::access::Caller;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use ring::signature::{KeyPair as _, RsaPublicKeyComponents};
use tokio::time::{Instant, sleep};

use super::*;
use crate::oidc::{
    DOWNLOAD_PAUSE, IssuerConfig, ProviderClient, REFRESH_INTERVAL, TokenIssuer, WAITING_CALLS_MAX,
    wait_for_key,
};

const ISSUER: &str = "https://login.example.com/realms/acme";

struct FakeProvider {
    /// Serves as both the discovery document and the key set. With null, the provider never responds.
    document: Mutex<Value>,
    downloads: AtomicUsize,
}

impl ProviderClient for FakeProvider {
    fn get<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        let is_discovery = url.ends_with("/.well-known/openid-configuration");
        self.downloads.fetch_add(usize::from(is_discovery), Ordering::Relaxed);
        match &*self.document.lock() {
            Value::Null => std::future::pending().boxed(),
            document => std::future::ready(Ok(document.to_string().into_bytes())).boxed(),
        }
    }
}

struct IssuerFixture {
    signer: TokenFixture,
    provider: Arc<FakeProvider>,
    issuers: Vec<Arc<TokenIssuer>>,
    metrics: SecurityMetrics,
}

fn merged(mut base: Value, changes: Value) -> Value {
    base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    base
}

impl IssuerFixture {
    fn new(settings: Value) -> IssuerFixture {
        let config: IssuerConfig =
            serde_json::from_value(merged(json!({"issuer": ISSUER}), settings)).unwrap();
        config.check().unwrap();
        let signer = TokenFixture::new("");
        let (x, y) = signer.ec.public_key().as_ref()[1..].split_at(32);
        let rsa = RsaPublicKeyComponents::<Vec<u8>>::from(signer.rsa.as_ref().unwrap().public());
        let rsa = json!({"kid": "rs", "kty": "RSA", "n": encode(&rsa.n), "e": encode(&rsa.e)});
        let document = json!({"issuer": config.issuer, "jwks_uri": "https://keys.example.com", "keys": [
            {"kid": "es", "kty": "EC", "crv": "P-256", "x": encode(x), "y": encode(y)},
            {"kid": "hs", "kty": "oct", "k": encode(SECRET.as_bytes())},
            merged(rsa.clone(), json!({"kid": "encryption", "use": "enc"})),
            rsa,
            "no key",
        ]});
        let provider =
            Arc::new(FakeProvider { document: Mutex::new(document), downloads: AtomicUsize::new(0) });
        let issuer = TokenIssuer::new("company".to_owned(), config);
        let metrics = SecurityMetrics::new().unwrap();
        tokio::spawn(issuer.clone().refresh_keys(provider.clone(), metrics.clone()));
        IssuerFixture { signer, provider, issuers: vec![issuer], metrics }
    }

    fn token(&self, signer: &str, key_id: &str, claims: Value) -> String {
        let header = json!({"alg": format!("{}256", signer.to_uppercase()), "kid": key_id});
        let base =
            json!({"iss": ISSUER, "sub": "ann", "aud": "flotilla", "exp": crate::unix_seconds() + 1_000});
        self.signer.sign(signer, &header, &merged(base, claims))
    }

    fn reader_token(&self, key_id: &str) -> String {
        self.token("es", key_id, json!({"roles": ["flotilla-read"]}))
    }

    async fn validate(&self, token: &str) -> Result<Arc<Caller>, String> {
        wait_for_key(&self.issuers, token).await;
        let validator = TokenValidator::open(&JwtOptions::default()).unwrap();
        validator.with_issuers(self.issuers.clone()).validate(token, &Keys::default())
    }

    async fn caller(&self, claims: Value) -> Result<Arc<Caller>, String> {
        self.validate(&self.token("rs", "rs", claims)).await
    }
}

#[tokio::test(start_paused = true)]
async fn address_is_enough_for_tokens_of_entra_and_keycloak() {
    let fixture = IssuerFixture::new(json!({}));
    let groups = vec!["0f8fad5b-d9cb-469f-a165-70867728950e"; 200];
    let entra = json!({"roles": ["flotilla-write"], "scp": "access", "ver": "2.0", "groups": groups});
    let keycloak = json!({
        "aud": ["account", "flotilla"], "typ": "Bearer", "role": "admin", "scope": "openid flotilla-admin",
        "realm_access": {"roles": ["offline_access", "flotilla-read", "flotilla-write"]},
    });
    for claims in [entra, keycloak] {
        let caller = fixture.caller(claims).await.unwrap();
        assert_eq!(caller.name, "token of ann (company)");
        assert!(caller.has_right_on_all(Right::Write) && !caller.has_right(Right::Admin));
    }
    for (claims, expected) in [
        (json!({}), "lacks the claim `roles`"),
        (json!({"roles": "x flotilla-admin"}), "the claim `roles` grants no access"),
        (json!({"sub": null}), "lacks the claim `sub`"),
        (json!({"aud": null}), "lacks the claim `aud`"),
        (json!({"aud": "account"}), "different audience"),
        (json!({"exp": 1_000}), "expired"),
        (json!({"iss": format!("{ISSUER}/")}), "no key is set for the issuer"),
    ] {
        let error = fixture.caller(claims).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_signing_keys_of_the_named_issuer_verify() {
    let mut fixture = IssuerFixture::new(json!({}));
    let other = IssuerFixture::new(json!({"issuer": "https://other.example.com/"}));
    fixture.issuers.extend(other.issuers.clone());
    let claims = json!({"iss": "https://other.example.com/", "roles": ["flotilla-read"]});
    fixture.validate(&fixture.reader_token("es")).await.unwrap();
    fixture.validate(&other.token("es", "es", claims.clone())).await.unwrap();
    assert!(fixture.validate(&other.reader_token("es")).await.unwrap_err().contains("signature"));
    for (signer, key_id) in [("hs", "hs"), ("hs", "rs"), ("rs", "encryption"), ("rs", "es")] {
        let error = fixture.validate(&other.token(signer, key_id, claims.clone())).await.unwrap_err();
        assert!(error.contains("publishes no"), "{signer} with {key_id}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn grants_stay_within_the_limits_of_their_rule() {
    let fixture = IssuerFixture::new(json!({"rules": [
        {"when": {"resource_access.db.roles": "ops", "verified": true}, "grants": ["admin"]},
        {"when": {"groups": "guests"}, "grants": ["read:docs"], "row_filter": "customer = $token.org.id"},
        {"when": {"scope": "write"}, "grants": ["write"], "tenant": "$token.org.id"},
        {"when": {}, "grants": ["read:public"]},
    ]}));
    let admin =
        fixture.caller(json!({"resource_access": {"db": {"roles": ["ops"]}}, "verified": true})).await;
    assert!(admin.unwrap().has_right_on_all(Right::Admin));

    let claims = json!({"groups": ["guests"], "scope": "openid write", "org": {"id": "acme"}});
    let guest = fixture.caller(claims.clone()).await.unwrap();
    assert!(guest.has_right_on(Right::Read, "docs") && guest.grants.len() == 1 && guest.tenant.is_none());
    let plain = json!({"groups": [], "scope": "writer", "row_filter": "customer = \"acme\""});
    let plain = fixture.caller(plain).await.unwrap();
    assert!(guest.restriction.is_some() && guest.restriction == plain.restriction);
    assert!(!plain.has_right(Right::Write));
    let writer = fixture.caller(merged(claims.clone(), json!({"groups": []}))).await.unwrap();
    assert!(writer.has_right(Right::Write) && writer.tenant.as_deref() == Some("acme"));

    for (changes, expected) in [
        (json!({"groups": null}), "lacks the claim `groups`"),
        (json!({"org": {}}), "org.id"),
        (json!({"groups": [], "scope": null}), "lacks the claim `scope`"),
        (json!({"groups": [], "org": {}}), "lacks the claim `org.id`"),
        (json!({"groups": [], "org": {"id": ""}}), "`org.id` must be 1 to"),
        (json!({"groups": [], "org": {"id": ["a", "b"]}}), "`org.id` must be a text"),
        (json!({"groups": [], "org": {"id": "*"}}), "tenant"),
    ] {
        let error = fixture.caller(merged(claims.clone(), changes)).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_key_works_at_once_and_removed_key_expires() {
    let fixture = IssuerFixture::new(json!({}));
    fixture.validate(&fixture.reader_token("es")).await.unwrap();
    fixture.provider.document.lock()["keys"][0]["kid"] = json!("next");
    fixture.validate(&fixture.reader_token("next")).await.unwrap();
    fixture.provider.document.lock()["keys"] = json!([]);
    fixture.validate(&fixture.reader_token("next")).await.unwrap();
    sleep(REFRESH_INTERVAL + Duration::from_secs(1)).await;
    fixture.validate(&fixture.reader_token("next")).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn known_keys_work_while_the_provider_fails() {
    let fixture = IssuerFixture::new(json!({}));
    fixture.validate(&fixture.reader_token("es")).await.unwrap();
    let mut rotated = fixture.provider.document.lock().clone();
    rotated["keys"][0]["kid"] = json!("next");
    for document in [
        Value::Null,
        json!("maintenance"),
        merged(rotated.clone(), json!({"issuer": "https://other.example.com"})),
        merged(rotated.clone(), json!({"jwks_uri": "http://keys.example.com"})),
        merged(rotated.clone(), json!({"keys": vec![&rotated["keys"][0]; 65]})),
    ] {
        *fixture.provider.document.lock() = document;
        let failures = fixture.metrics.reload_failures("oidc");
        sleep(2 * REFRESH_INTERVAL).await;
        assert!(fixture.metrics.reload_failures("oidc") > failures);
        let start = Instant::now();
        fixture.validate(&fixture.reader_token("es")).await.unwrap();
        let error = fixture.validate(&fixture.reader_token("next")).await.unwrap_err();
        assert!(error.contains("no current keys") && start.elapsed().is_zero(), "{error}");
    }
    *fixture.provider.document.lock() = rotated;
    sleep(2 * DOWNLOAD_PAUSE).await;
    fixture.validate(&fixture.reader_token("next")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unknown_key_ids_share_downloads() {
    let fixture = IssuerFixture::new(json!({}));
    fixture.validate(&fixture.reader_token("es")).await.unwrap();
    let tokens: Vec<String> = (0..200).map(|id| fixture.reader_token(&id.to_string())).collect();
    for _ in 0..3 {
        sleep(Duration::from_secs(1)).await;
        let start = Instant::now();
        let calls =
            tokens.iter().map(|token| fixture.validate(token).map(|result| (result, start.elapsed())));
        let outcomes = join_all(calls).await;
        assert!(outcomes.iter().all(|(result, _)| result.is_err()));
        assert_eq!(outcomes.iter().filter(|(_, waited)| !waited.is_zero()).count(), WAITING_CALLS_MAX);
    }
    assert_eq!(fixture.provider.downloads.load(Ordering::Relaxed), 4);
}
