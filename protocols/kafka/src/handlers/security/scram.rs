//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554).

use std::collections::{BTreeMap, VecDeque};

use kafka_protocol::{
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_user_scram_credentials_response::{
            CredentialInfo, DescribeUserScramCredentialsResult,
        },
    },
    protocol::StrBytes,
};
use mainstem_broker_kafka::{
    ErrorCode, TopicError,
    security::{Resource, ScramChange, ScramMechanism, Security, UserInfo},
};
use tokio::sync::oneshot;

use super::authorized;
use crate::{
    context::Call,
    handlers::{error_fields, owned, split_repeated, text},
};

/// The most users of a request that are changed concurrently. Concurrent changes share disk writes.
const USERS_IN_FLIGHT_MAX: usize = 256;

/// Lists the credentials of the named users, or of all users. Without security the list is empty,
/// which is not an error, because `kafka-configs` asks for credentials whenever it describes users'
/// quotas.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let names: Vec<StrBytes> = request
        .users
        .unwrap_or_default()
        .into_iter()
        .map(|user| user.name)
        .collect();
    let results = match call.authorize(Resource::Cluster) {
        Err(code) => Err(code.into()),
        Ok(()) if names.is_empty() => describe_all(call).await,
        Ok(()) => Ok(describe_named(call, names)),
    };
    let (code, message) = error_fields(call, results.as_ref().err());
    DescribeUserScramCredentialsResponse::default()
        .with_error_code(code)
        .with_error_message(message)
        .with_results(results.unwrap_or_default())
}

async fn describe_all(
    call: &Call<'_>,
) -> Result<Vec<DescribeUserScramCredentialsResult>, TopicError> {
    let Some(users) = call.broker().security().map(|on| on.users().clone()) else {
        return Ok(Vec::new());
    };
    // There may be a million users, so the listing runs on a blocking thread.
    let list = move || {
        users
            .list(None, usize::MAX)
            .into_iter()
            .filter_map(described)
            .collect()
    };
    let listed = call.context.env.blocking("list users", list).await;
    listed.ok_or_else(|| ErrorCode::BrokerNotAvailable.into())
}

fn describe_named(
    call: &Call<'_>,
    names: Vec<StrBytes>,
) -> Vec<DescribeUserScramCredentialsResult> {
    let rejected = |name: StrBytes, code: ErrorCode, why: &str| {
        let message = format!("{why}: {name}");
        let (code, message) = error_fields(call, Some(&TopicError { code, message }));
        DescribeUserScramCredentialsResult::default()
            .with_user(name)
            .with_error_code(code)
            .with_error_message(message)
    };
    let users = call.broker().security().map(Security::users);
    let (twice, unique) = split_repeated(names, Clone::clone);
    let twice = twice
        .into_iter()
        .map(|name| rejected(name, ErrorCode::DuplicateResource, "user named twice"));
    let unique = unique.into_iter().map(|name| {
        let found = users.and_then(|users| users.get(&name)).and_then(described);
        let why = "user has no SCRAM credential";
        found.unwrap_or_else(|| rejected(name, ErrorCode::ResourceNotFound, why))
    });
    twice.chain(unique).collect()
}

/// Describes a user's credentials. Returns `None` for a user without SCRAM credentials.
fn described(user: UserInfo) -> Option<DescribeUserScramCredentialsResult> {
    let credentials = user.scram.iter().map(|(mechanism, iterations)| {
        CredentialInfo::default()
            .with_mechanism(*mechanism as i8)
            .with_iterations(i32::try_from(*iterations).unwrap_or(i32::MAX))
    });
    let result = DescribeUserScramCredentialsResult::default()
        .with_error_message(None)
        .with_credential_infos(credentials.collect())
        .with_user(text(user.name));
    (!result.credential_infos.is_empty()).then_some(result)
}

/// Sets and deletes credentials. The changes of one user succeed or fail together.
pub(crate) async fn alter(
    call: &Call<'_>,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut users: BTreeMap<StrBytes, Vec<Result<ScramChange, TopicError>>> = BTreeMap::new();
    for asked in request.deletions {
        let change = mechanism(asked.mechanism).map(|mechanism| ScramChange::Delete { mechanism });
        users.entry(asked.name).or_default().push(change);
    }
    for asked in request.upsertions {
        let change = mechanism(asked.mechanism).map(|mechanism| ScramChange::Upsert {
            mechanism,
            iterations: asked.iterations,
            salt: asked.salt.to_vec(),
            salted_password: asked.salted_password.to_vec(),
        });
        users.entry(asked.name).or_default().push(change);
    }

    let security = authorized(call);
    let mut results = Vec::with_capacity(users.len());
    let mut in_flight = VecDeque::new();
    for (name, changes) in users {
        if in_flight.len() == USERS_IN_FLIGHT_MAX
            && let Some((oldest, change)) = in_flight.pop_front()
        {
            results.push(altered(call, oldest, change).await);
        }

        let users = security.clone().map(|on| on.users().clone());
        let caller = call.caller.clone();
        let user = owned(&name);
        let change = async move {
            let users = users?;
            let changes = changes.into_iter().collect::<Result<_, _>>()?;
            users.alter_scram(&caller, &user, changes).await
        };
        in_flight.push_back((name, call.context.env.start("alter credentials", change)));
    }

    for (name, change) in in_flight {
        results.push(altered(call, name, change).await);
    }
    AlterUserScramCredentialsResponse::default().with_results(results)
}

async fn altered(
    call: &Call<'_>,
    name: StrBytes,
    change: oneshot::Receiver<Result<(), TopicError>>,
) -> AlterUserScramCredentialsResult {
    let stopped = |_| Err(ErrorCode::BrokerNotAvailable.into());
    let error = change.await.unwrap_or_else(stopped).err();
    let (code, message) = error_fields(call, error.as_ref());
    AlterUserScramCredentialsResult::default()
        .with_user(name)
        .with_error_code(code)
        .with_error_message(message)
}

fn mechanism(code: i8) -> Result<ScramMechanism, TopicError> {
    [ScramMechanism::Sha256, ScramMechanism::Sha512]
        .into_iter()
        .find(|one| *one as i8 == code)
        .ok_or_else(|| TopicError {
            code: ErrorCode::UnsupportedSaslMechanism,
            message: format!("unknown SCRAM mechanism {code}"),
        })
}
