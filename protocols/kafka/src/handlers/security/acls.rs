//! DescribeAcls, CreateAcls and DeleteAcls.

use std::{collections::BTreeMap, sync::Arc};

use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
    DescribeAclsRequest, DescribeAclsResponse,
    create_acls_request::AclCreation,
    create_acls_response::AclCreationResult,
    delete_acls_request::DeleteAclsFilter,
    delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl},
    describe_acls_response::{AclDescription, DescribeAclsResource},
};
use mainstem_broker_kafka::{
    TopicError,
    security::{
        Acl, AclFilter, Authorizer, Operation, PatternFilter, PatternType, Permission, ResourceType,
    },
};

use super::authorized;
use crate::{
    context::Call,
    handlers::{error_fields, invalid, owned, text},
};

/// The filter value for any resource type, pattern type, operation or permission.
const ANY: i8 = 1;
/// The filter pattern type that matches every ACL that applies to the named resource.
const MATCH: i8 = 2;

/// Lists the ACLs that match a filter, by resource.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    let asked = DeleteAclsFilter::default()
        .with_resource_type_filter(request.resource_type_filter)
        .with_resource_name_filter(request.resource_name_filter)
        .with_pattern_type_filter(request.pattern_type_filter)
        .with_principal_filter(request.principal_filter)
        .with_host_filter(request.host_filter)
        .with_operation(request.operation)
        .with_permission_type(request.permission_type);
    let found = authorized(call).and_then(|on| Ok(on.authorizer().acls(&filter(&asked)?)));
    let (code, message) = error_fields(call, found.as_ref().err());
    DescribeAclsResponse::default()
        .with_error_code(code)
        .with_error_message(message)
        .with_resources(by_resource(&found.unwrap_or_default()))
}

fn by_resource(acls: &[Arc<Acl>]) -> Vec<DescribeAclsResource> {
    let mut resources: BTreeMap<_, Vec<AclDescription>> = BTreeMap::new();
    for acl in acls {
        let description = AclDescription::default()
            .with_principal(text(&acl.principal))
            .with_host(text(&acl.host))
            .with_operation(acl.operation.code())
            .with_permission_type(acl.permission.code());
        let resource = (acl.resource, &acl.name, acl.pattern);
        resources.entry(resource).or_default().push(description);
    }
    let resources = resources.into_iter().map(|((kind, name, pattern), acls)| {
        DescribeAclsResource::default()
            .with_resource_type(kind.code())
            .with_resource_name(text(name))
            .with_pattern_type(pattern.code())
            .with_acls(acls)
    });
    resources.collect()
}

/// Creates the valid ACLs of a request in one change, and rejects the others one by one.
pub(crate) async fn create(call: &Call<'_>, request: CreateAclsRequest) -> CreateAclsResponse {
    let security = authorized(call);
    let mut valid = Vec::new();
    let mut errors = Vec::with_capacity(request.creations.len());
    for creation in &request.creations {
        let checked = security.clone().and_then(|_| acl(creation));
        errors.push(checked.map(|acl| valid.push(acl)).err());
    }
    let failure = match security {
        Ok(on) if !valid.is_empty() => on.authorizer().create_acls(call.caller, valid).await.err(),
        _ => None,
    };
    let results = errors.iter().map(|error| {
        let (code, message) = error_fields(call, error.as_ref().or(failure.as_ref()));
        AclCreationResult::default()
            .with_error_code(code)
            .with_error_message(message)
    });
    CreateAclsResponse::default().with_results(results.collect())
}

fn acl(creation: &AclCreation) -> Result<Acl, TopicError> {
    let kind = creation.resource_type;
    let pattern = creation.resource_pattern_type;
    let acl = Acl {
        principal: owned(&creation.principal),
        resource: known("resource type", kind, ResourceType::from_code)?,
        name: owned(&creation.resource_name),
        pattern: known("pattern type", pattern, PatternType::from_code)?,
        host: owned(&creation.host),
        operation: known("operation", creation.operation, Operation::from_code)?,
        permission: known(
            "permission",
            creation.permission_type,
            Permission::from_code,
        )?,
    };
    Authorizer::validate(&acl)?;
    Ok(acl)
}

/// Deletes, in one change, the ACLs that match the valid filters of a request.
pub(crate) async fn delete(call: &Call<'_>, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let security = authorized(call);
    let mut valid = Vec::new();
    let mut errors = Vec::with_capacity(request.filters.len());
    for asked in &request.filters {
        let checked = security.clone().and_then(|_| filter(asked));
        errors.push(checked.map(|filter| valid.push(filter)).err());
    }

    let deleted = match security {
        Ok(on) if !valid.is_empty() => on.authorizer().delete_acls(call.caller, &valid).await,
        _ => Ok(Vec::new()),
    };

    let mut matches = deleted.iter().flatten();
    let results = errors.iter().map(|error| {
        let error = error.as_ref().or(deleted.as_ref().err());
        let matched = if error.is_none() {
            matches.next()
        } else {
            None
        };
        let matched = matched.into_iter().flatten().map(|acl| matching(acl));
        let (code, message) = error_fields(call, error);
        DeleteAclsFilterResult::default()
            .with_error_code(code)
            .with_error_message(message)
            .with_matching_acls(matched.collect())
    });
    DeleteAclsResponse::default().with_filter_results(results.collect())
}

fn matching(acl: &Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_message(None)
        .with_resource_type(acl.resource.code())
        .with_resource_name(text(&acl.name))
        .with_pattern_type(acl.pattern.code())
        .with_principal(text(&acl.principal))
        .with_host(text(&acl.host))
        .with_operation(acl.operation.code())
        .with_permission_type(acl.permission.code())
}

fn filter(asked: &DeleteAclsFilter) -> Result<AclFilter, TopicError> {
    let kind = asked.resource_type_filter;
    let permission = asked.permission_type;
    Ok(AclFilter {
        principal: asked.principal_filter.as_ref().map(owned),
        resource: known_or_any("resource type", kind, ResourceType::from_code)?,
        name: asked.resource_name_filter.as_ref().map(owned),
        pattern: match asked.pattern_type_filter {
            ANY => PatternFilter::Any,
            MATCH => PatternFilter::Match,
            code => PatternFilter::Exactly(known("pattern type", code, PatternType::from_code)?),
        },
        host: asked.host_filter.as_ref().map(owned),
        operation: known_or_any("operation", asked.operation, Operation::from_code)?,
        permission: known_or_any("permission", permission, Permission::from_code)?,
    })
}

fn known<T>(field: &str, code: i8, parse: fn(i8) -> Option<T>) -> Result<T, TopicError> {
    parse(code).ok_or_else(|| invalid(format!("invalid {field} {code}")))
}

fn known_or_any<T>(
    field: &str,
    code: i8,
    parse: fn(i8) -> Option<T>,
) -> Result<Option<T>, TopicError> {
    (code != ANY).then(|| known(field, code, parse)).transpose()
}
