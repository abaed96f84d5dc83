//! The budgets for model tokens: one for each request with all its steps, and one per minute for each tenant.
//!
//! A call reserves its estimated tokens before any text reaches the model. When it ends, the tokens that the
//! model has read count in the cost of the request, and replace the estimate in the budget of the tenant.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::limits::{MODEL_TOKENS_MAX, RERANKED_HIT_TOKENS_MIN};
use flotilla_model::tenant::TenantLimit;
use flotilla_models::TokenCount;
use flotilla_port::budget::{Cost, RequestAccount};
use flotilla_proto::api_error::ApiError;
use tokio::time::Instant;
use tonic::Status;

use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::Fanout;
use crate::request::scope::Scope;
use crate::request::steps::RequestSteps;
use crate::request::tenant::rate_limit::{LeaseClient, LeasedBudget};
use crate::request::tenant::{TenantIdentity, Tenants};

const ADVICE: &str = "send fewer records or searches at once, or rerank fewer hits or shorter fields";
/// The first call of a request waits for the next lease, because a fill can have emptied the bucket.
const FIRST_WAIT_MAX: Duration = Duration::from_millis(500);
/// Independent of the request, so that a short deadline cannot start the local rate limiter.
const LEASE_TIME_MAX: Duration = Duration::from_secs(5);
/// One batch of a fill uses at most this fraction (1/n) of its tenant's tokens per minute.
const FILL_BATCH_DIVISOR: u64 = 10;

tokio::task_local! {
    static PAYER: Option<Payer>;
}

/// The origin of calls to models. It selects their budgets.
#[derive(Clone)]
pub(crate) enum Payer {
    /// With the scope of its steps.
    Request(Scope),
    /// A stream of writes can be endless, so each call has the budget of a request.
    Stream(TenantIdentity),
    /// The fill of a collection of this tenant.
    Fill(TenantIdentity),
}

impl Payer {
    fn member(&self) -> Option<&TenantIdentity> {
        match self {
            Payer::Request(scope) => scope.member(),
            Payer::Stream(member) | Payer::Fill(member) => Some(member),
        }
    }
}

/// Assigns the calls to models in `work`. A stream without a tenant has no payer, and each of its calls has
/// the budget of a request.
pub(crate) fn paid_by<F: Future>(payer: Option<Payer>, work: F) -> impl Future<Output = F::Output> {
    PAYER.scope(payer, work)
}

/// Whether the running call belongs to a stream of writes.
pub(crate) fn is_in_stream() -> bool {
    PAYER.try_with(|payer| matches!(payer, None | Some(Payer::Stream(_)))).unwrap_or(false)
}

/// Rejects a request with this many tokens if they exceed its budget.
pub(crate) fn check_request_tokens(tokens: u64) -> Result<(), ApiError> {
    if tokens <= MODEL_TOKENS_MAX {
        return Ok(());
    }
    Err(ApiError::LimitReached(format!(
        "the request needs at least {tokens} model tokens, but the limit is {MODEL_TOKENS_MAX} (a reranked hit \
         counts as {RERANKED_HIT_TOKENS_MIN} or more): {ADVICE}"
    )))
}

/// The tokens of one call. Dropping it records their use.
pub(crate) struct TokenReservation {
    /// The number of texts that may reach the model. Only a fill gets fewer than it has.
    pub(crate) texts: usize,
    pub(crate) used: TokenCount,
    account: Option<RequestAccount>,
    /// The budget of the tenant, and the tokens that were taken from it.
    taken: Option<(Arc<LeasedBudget>, u64)>,
}

impl TokenReservation {
    /// Reserves the estimated tokens of each text. In the budget of the request, a text has at least
    /// `text_tokens_min`.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`, with a retry delay unless the request alone exceeds a budget.
    pub(crate) async fn new(
        tenants: &Tenants,
        fanout: &Fanout,
        estimates: &[u64],
        text_tokens_min: u64,
        deadline: Deadline,
    ) -> Result<TokenReservation, Status> {
        let payer = PAYER.try_with(Option::clone).ok().flatten();
        let single_call = RequestSteps::default();
        let steps = match &payer {
            Some(Payer::Request(scope)) => scope.steps().unwrap_or(&single_call),
            _ => &single_call,
        };
        let weighted = estimates.iter().map(|tokens| text_tokens_min.max(*tokens)).sum();
        check_request_tokens(steps.weighted_model_tokens.fetch_add(weighted, Ordering::Relaxed) + weighted)?;

        let mut reservation = TokenReservation {
            texts: estimates.len(),
            used: TokenCount::default(),
            account: RequestAccount::current(),
            taken: None,
        };
        let Some(member) = payer.as_ref().and_then(Payer::member) else { return Ok(reservation) };
        let Some(max) = tenants.model_tokens_per_minute(member) else { return Ok(reservation) };
        let tenant = member.tenant.clone();
        let limit = TenantLimit::ModelTokens;
        let mut tokens = estimates.iter().sum();
        let earlier_tokens = steps.model_tokens.fetch_add(tokens, Ordering::Relaxed);
        let wait_max = match payer {
            // A fill waits elsewhere, because it now has the turn of all fills with this model.
            Some(Payer::Fill(_)) => {
                while reservation.texts > 1 && tokens > max / FILL_BATCH_DIVISOR {
                    reservation.texts -= 1;
                    tokens -= estimates[reservation.texts];
                }
                Duration::ZERO
            }
            _ if earlier_tokens + tokens > max => {
                let advice = format!("the request alone needs {} tokens; {ADVICE}", earlier_tokens + tokens);
                return Err(ApiError::QuotaExceeded { tenant, limit, max, advice }.into());
            }
            Some(Payer::Request(_)) if earlier_tokens == 0 => FIRST_WAIT_MAX,
            // A refusal would discard results that the tenant has paid for.
            _ => deadline.remaining(),
        };

        let wait_end = deadline.capped(wait_max).at();
        let budget = tenants.token_budget(member);
        loop {
            let lease_client = LeaseClient { fanout, member, deadline: Deadline::after(LEASE_TIME_MAX) };
            let Err(retry_after) = budget.take(lease_client, max, tokens).await? else { break };
            if Instant::now() + retry_after >= wait_end {
                return Err(ApiError::TenantLimitReached { tenant, limit, max, retry_after }.into());
            }
            tokio::time::sleep(retry_after).await;
        }
        reservation.taken = Some((budget, tokens));
        Ok(reservation)
    }
}

impl Drop for TokenReservation {
    fn drop(&mut self) {
        let model_tokens = self.used.get();
        if let Some(account) = &self.account {
            account.add_cost(Cost { model_tokens, ..Cost::default() });
        }
        if let Some((budget, taken)) = &self.taken {
            budget.settle(*taken, model_tokens);
        }
    }
}
