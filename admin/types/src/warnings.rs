//! The request for the warnings about a change before it is made, and the response.

use mainstem_metadata::links::LinkSpec;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::Drain,
    mqtt::routes::AddRoute,
    security::{BanKind, Entity, RemoveUser, Rules},
};

/// The body of `POST /warnings`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PlannedChange {
    AddAcls(Rules),
    AddUser { name: String, roles: Vec<String> },
    SetRoles { name: String, roles: Vec<String> },
    RemoveUser(RemoveUser),
    AddBan { kind: BanKind, value: String },
    SetQuota(Entity),
    Drain(Drain),
    AddRoute(AddRoute),
    SetLink(Box<LinkSpec>),
    DeleteTopic { name: String },
}

#[derive(Serialize, Deserialize)]
pub struct ChangeWarnings {
    pub warnings: Vec<String>,
}
