//! One writer transaction: publishes, requests and member reports, followed by new claims.
//!
//! If it fails, [`Batch::fail`] restores the reports and sends the error to every caller.

use std::sync::Arc;

use rusqlite::Connection;

use super::store::{self, Claim, JoinGroup, Publication};
use crate::events::check::PRIVATE_GROUP_PREFIX;
use crate::events::claims::{Report, StreamBatch};
use crate::events::member::Member;
use crate::events::request::{Publish, Request, RequestResult};
use crate::events::{EventBusError, OlderEvents};
use crate::model::time::Timestamp;

pub(super) struct Batch {
    pub(super) publishes: Vec<Publish>,
    pub(super) requests: Vec<Request>,
    members: Vec<(Arc<Member>, Vec<Report>)>,
    /// Dead processes, whose claims and private groups will be removed.
    pub(super) dead: Vec<String>,
    /// How many earlier events a new group receives.
    earlier_max: i64,
    at: Timestamp,
}

pub(super) struct Written {
    /// In request order.
    pub(super) answers: Vec<RequestResult>,
    pub(super) claims: Vec<(Arc<Member>, Vec<StreamBatch>)>,
    pub(super) published: i64,
}

impl Batch {
    pub(super) fn new(
        publishes: Vec<Publish>,
        requests: Vec<Request>,
        members: Vec<Arc<Member>>,
        earlier_max: i64,
        at: Timestamp,
    ) -> Self {
        let members = members.into_iter().map(Member::with_reports).collect();
        Self { publishes, requests, members, dead: Vec::new(), earlier_max, at }
    }

    pub(super) fn has_work(&self, connection: &Connection) -> rusqlite::Result<bool> {
        if !self.publishes.is_empty() || !self.requests.is_empty() || !self.dead.is_empty() {
            return Ok(true);
        }
        for (member, reports) in &self.members {
            let is_free =
                || store::has_free_stream(connection, member.group(), member.kind.as_deref());
            if !reports.is_empty() || member.claims().room() > 0 && is_free()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether any part of the batch must be durable before it is acknowledged.
    pub(super) fn needs_sync(&self) -> bool {
        let promises =
            |request: &Request| !matches!(request, Request::Parked(..) | Request::Unclaimed(_));
        let parks = |(_, reports): &(Arc<Member>, Vec<Report>)| {
            reports.iter().any(|report| !report.parked.is_empty())
        };
        !self.publishes.is_empty()
            || self.requests.iter().any(promises)
            || self.members.iter().any(parks)
    }

    /// Whether a member has claimed this stream, or reports its final results in this batch.
    pub(super) fn holds(&self, group: i64, stream: &str) -> bool {
        self.members.iter().filter(|(member, _)| member.group() == group).any(
            |(member, reports)| {
                member.claims().has(stream) || reports.iter().any(|report| report.stream == stream)
            },
        )
    }

    /// Records each group's progress, and recreates groups that were removed.
    pub(super) fn check_groups(
        &self,
        connection: &Connection,
        owner: &str,
    ) -> rusqlite::Result<()> {
        let oldest_held = store::oldest_held(connection, owner)?;
        for (member, _) in &self.members {
            let group = member.group();
            match store::ack_floor(connection, group)? {
                Some(ack_floor) => {
                    let oldest = oldest_held.get(&group).map_or(ack_floor, |head| head - 1);
                    member.set_ack_floor(ack_floor.min(oldest));
                }
                None => self.recreate_group(connection, owner, member)?,
            }
        }
        Ok(())
    }

    /// Recreates a member's group, starting after the events that it has already handled.
    fn recreate_group(
        &self,
        connection: &Connection,
        owner: &str,
        member: &Member,
    ) -> rusqlite::Result<()> {
        tracing::warn!(group = member.name, "the subscription's group was removed; recreating it");
        let lost = member.claims().streams();
        member.claims().lost(&lost);
        let rows = connection.unchecked_transaction()?;
        let last = store::last_position(&rows)?;
        // If an older file was restored, the recorded position may not exist yet.
        let behind = member.ack_floor().filter(|ack_floor| *ack_floor <= last);
        let own = format!("{PRIVATE_GROUP_PREFIX}{owner}/{}/{}", self.at.0, member.id.0);
        let join = JoinGroup {
            name: member.name.as_deref().unwrap_or(&own),
            owner: member.is_own().then_some(owner),
            kind: member.kind.as_deref(),
            earlier_max: behind.map_or(self.earlier_max, |ack_floor| last - ack_floor),
            at: self.at,
        };
        let group = store::join_group(&rows, &join)?;
        rows.commit()?;
        member.set_group(group);
        Ok(())
    }

    pub(super) fn write(&self, connection: &Connection, owner: &str) -> rusqlite::Result<Written> {
        let mut publication = Publication::begin(connection, self.at)?;
        for Publish { event, .. } in &self.publishes {
            publication.add(event)?;
        }
        let published = publication.end()?;
        for dead in &self.dead {
            store::release_dead(connection, dead)?;
        }
        for (member, reports) in &self.members {
            for report in reports {
                store::settle(connection, member.group(), owner, report)?;
            }
        }
        let mut answers = Vec::with_capacity(self.requests.len());
        for (index, request) in self.requests.iter().enumerate() {
            answers.push(self.answer(connection, owner, index, request)?);
        }
        let mut claims = Vec::new();
        for (member, _) in &self.members {
            let (streams, batch) = {
                let claims = member.claims();
                (claims.room(), claims.batch())
            };
            if streams > 0 {
                let (group, kind) = (member.group(), member.kind.as_deref());
                let claim = Claim { group, kind, owner, streams, batch };
                let batches = store::claim(connection, &claim)?;
                if !batches.is_empty() {
                    claims.push((member.clone(), batches));
                }
            }
        }
        Ok(Written { answers, claims, published })
    }

    fn answer(
        &self,
        connection: &Connection,
        owner: &str,
        index: usize,
        request: &Request,
    ) -> rusqlite::Result<RequestResult> {
        Ok(match request {
            Request::Subscribe(request, _) => {
                let (kind, at) = (request.kind.as_deref(), self.at);
                let own = format!("{PRIVATE_GROUP_PREFIX}{owner}/{}/{index}", self.at.0);
                let join = match &request.group {
                    Some(name) => {
                        let skips = request.older == Some(OlderEvents::Skip);
                        let earlier_max = if skips { 0 } else { self.earlier_max };
                        JoinGroup { name, owner: None, kind, earlier_max, at }
                    }
                    None => JoinGroup { name: &own, owner: Some(owner), kind, earlier_max: 0, at },
                };
                if request.older == Some(OlderEvents::InOrder)
                    && !store::keeps_order(connection, &join)?
                {
                    return Ok(RequestResult::Overtaken);
                }
                RequestResult::Joined(store::join_group(connection, &join)?, None)
            }
            Request::Leave(member, _) => {
                if member.is_own() {
                    store::drop_group(connection, member.group())?;
                }
                RequestResult::Left
            }
            Request::Unclaimed(_) => RequestResult::Unclaimed(store::unclaimed(connection)?),
            Request::Parked(limit, _) => RequestResult::Parked(store::parked(connection, *limit)?),
            Request::Redrive { event_id, group, .. } => {
                RequestResult::Redriven(store::redrive(connection, event_id, group)?)
            }
        })
    }

    /// Fails a batch that was not written.
    pub(super) fn fail(self, error: &EventBusError) {
        for (member, reports) in self.members {
            member.claims().put_back(reports);
        }
        for Publish { reply, .. } in self.publishes {
            reply.send(Err(error.clone()));
        }
        for request in self.requests {
            request.fail(error.clone());
        }
    }
}
