//! Maps the claims of a verified token to grants, a tenant and a restriction.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::restriction::RestrictionRule;
use flotilla_proto::access::{Caller, Grant, Role};
use serde::Deserialize;
use serde_json::Value as Json;

use super::TokenIssuer;
use crate::claims::{TokenClaims, missing_claim};
use crate::credentials::{GrantRow, tenant_class};

const CLAIM_PREFIX: &str = "$token.";
/// These claims are lists with spaces between the entries (RFC 6749, 3.3).
const SCOPE_CLAIMS: [&str; 2] = ["scope", "scp"];

/// Grants rights to the tokens with certain claims.
///
/// The first matching rule sets the limits: tenant, class, row filter and hidden fields. Further matching
/// rules add their grants only if they have the same limits, so no grant applies outside of its own limits.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimRule {
    /// Each of these claims must equal or contain its value. It has no default, because an empty map matches
    /// every token.
    when: BTreeMap<String, Json>,
    /// Each is `ROLE` or `ROLE:NAME,PREFIX*`.
    grants: Vec<String>,
    /// A name, or `$token.CLAIM`.
    pub tenant: Option<String>,
    /// A name, or `$token.CLAIM`.
    class: Option<String>,
    row_filter: Option<String>,
    #[serde(default)]
    hidden_fields: Vec<String>,
}

/// Maps `flotilla-ROLE` in the role claims of Entra and Keycloak. Groups and scopes have no default, because
/// many providers let users create or request them.
pub(super) fn default_rules() -> Vec<ClaimRule> {
    let rules = ["roles", "realm_access.roles"].into_iter().flat_map(|claim| {
        Role::ALL.map(|role| ClaimRule {
            when: [(claim.to_owned(), format!("flotilla-{}", role.name()).into())].into(),
            grants: vec![role.name().to_owned()],
            ..ClaimRule::default()
        })
    });
    rules.collect()
}

enum RuleOutcome<'a> {
    Match,
    Mismatch,
    /// The rule could match if the token had this claim.
    MissingClaim(&'a str),
}

impl ClaimRule {
    pub(super) fn check(&self) -> Result<(), String> {
        for (claim, value) in &self.when {
            if matches!(value, Json::Null | Json::Array(_) | Json::Object(_)) {
                return Err(format!("when: {claim}: must be one text, number or boolean, got {value}"));
            }
        }
        if self.parse_grants()?.is_empty() {
            return Err("grants: must contain at least one grant".to_owned());
        }
        // The value of a claim is checked with each token.
        let [tenant, class] = [&self.tenant, &self.class].map(|text| {
            text.as_deref().map(|text| if text.starts_with(CLAIM_PREFIX) { "default" } else { text })
        });
        tenant_class(tenant, class)?;
        self.restriction().check().map_err(|error| error.to_string())
    }

    fn parse_grants(&self) -> Result<Vec<Grant>, String> {
        self.grants.iter().map(|text| GrantRow::parse(text)?.grant()).collect()
    }

    fn restriction(&self) -> RestrictionRule {
        RestrictionRule { row_filter: self.row_filter.clone(), hidden_fields: self.hidden_fields.clone() }
    }

    fn has_limits(&self) -> bool {
        !self.has_same_limits(&ClaimRule::default())
    }

    fn has_same_limits(&self, other: &ClaimRule) -> bool {
        self.tenant == other.tenant
            && self.class == other.class
            && self.row_filter == other.row_filter
            && self.hidden_fields == other.hidden_fields
    }

    fn evaluate(&self, claims: &TokenClaims) -> RuleOutcome<'_> {
        let mut outcome = RuleOutcome::Match;
        for (name, expected) in &self.when {
            match claims.get(name) {
                None => outcome = RuleOutcome::MissingClaim(name),
                Some(claim) if contains(name, claim, expected) => {}
                Some(_) => return RuleOutcome::Mismatch,
            }
        }
        outcome
    }
}

fn contains(name: &str, claim: &Json, expected: &Json) -> bool {
    match claim {
        Json::Array(entries) => entries.contains(expected),
        Json::Object(entries) => expected.as_str().is_some_and(|key| entries.contains_key(key)),
        Json::String(scopes) if SCOPE_CLAIMS.contains(&name) => {
            scopes.split(' ').any(|scope| expected == scope)
        }
        _ => claim == expected,
    }
}

/// Returns the first matching rule.
fn select_rule<'a>(rules: &'a [ClaimRule], claims: &TokenClaims) -> Result<&'a ClaimRule, String> {
    let mut undecided: Vec<(&ClaimRule, &str)> = Vec::new();
    for rule in rules {
        match rule.evaluate(claims) {
            RuleOutcome::Mismatch => {}
            RuleOutcome::MissingClaim(name) => undecided.push((rule, name)),
            RuleOutcome::Match => {
                // A token must not escape limits by lacking a claim. Entra omits `groups` above 200 groups.
                let escaped = undecided
                    .iter()
                    .find(|(earlier, _)| earlier.has_limits() && !earlier.has_same_limits(rule));
                return escaped.map_or(Ok(rule), |(_, name)| Err(missing_claim(name)));
            }
        }
    }
    let names: BTreeSet<&String> = rules.iter().flat_map(|rule| rule.when.keys()).collect();
    let reasons = names.into_iter().map(|name| match claims.get(name) {
        Some(_) => format!("the claim `{name}` grants no access"),
        None => missing_claim(name),
    });
    Err(format!("no rule matches: {}", reasons.collect::<Vec<_>>().join("; ")))
}

/// Returns a constant, or the claim that it refers to.
fn resolve(setting: Option<&str>, claims: &TokenClaims) -> Result<Option<String>, String> {
    match setting.and_then(|text| text.strip_prefix(CLAIM_PREFIX)) {
        Some(name) => claims.required_text(name).map(Some),
        None => Ok(setting.map(str::to_owned)),
    }
}

impl TokenIssuer {
    pub(crate) fn caller(&self, claims: &TokenClaims) -> Result<Caller, String> {
        // Two issuers can have users with the same name.
        let name = format!("token of {} ({})", claims.required_text(&self.config.name_claim)?, self.name);
        let first = select_rule(&self.config.rules, claims)?;
        let mut grants = Vec::new();
        for rule in &self.config.rules {
            if rule.has_same_limits(first) && matches!(rule.evaluate(claims), RuleOutcome::Match) {
                grants.extend(rule.parse_grants()?);
            }
        }
        let tenant = resolve(first.tenant.as_deref(), claims)?;
        let class = tenant_class(tenant.as_deref(), resolve(first.class.as_deref(), claims)?.as_deref())?;
        let restriction = claims.restriction(&first.restriction())?;
        Ok(Caller {
            name,
            tenant,
            class,
            grants,
            expires: claims.expires(),
            token_id: claims.id()?,
            restriction,
        })
    }
}
