"""The synchronous versions of drafts and proposals."""

from __future__ import annotations

from datetime import datetime

from .._governance.drafts.changes import KeyChange
from .._governance.drafts.draft import ServiceDraft as _ServiceDraft
from .._governance.drafts.proposal import Proposal as _Proposal
from .._runtime.blocking import Attribute, Blocking, blocking, plain


class Proposal(Blocking, async_class=_Proposal):
    """A stored draft. Synchronous version of `unanimity.durable.Proposal`."""

    id = Attribute[str]()
    title = Attribute[str]()
    state = Attribute[str]()
    changes = Attribute[list[KeyChange]]()
    digest = Attribute[str | None]()
    reviewers = Attribute[str | None]()
    run_id = Attribute[str | None]()
    decided_by = Attribute[str | None]()
    reason = Attribute[str | None]()
    transaction_id = Attribute[str | None]()
    created_at = Attribute[datetime]()
    expires_at = Attribute[datetime | None]()
    decided_at = Attribute[datetime | None]()
    outdated_keys = Attribute[list[tuple[str, str]]]()
    approve = blocking(_Proposal.approve)
    reject = blocking(_Proposal.reject)
    delete = blocking(_Proposal.delete)
    to_text = plain(_Proposal.to_text)
    to_dict = plain(_Proposal.to_dict)
    to_json = plain(_Proposal.to_json)
    to_html = plain(_Proposal.to_html)
    _repr_html_ = plain(_Proposal._repr_html_)

    def revert(self, reviewers: str | None = None) -> Proposal:
        """Propose a new draft that undoes this applied one, by default to the same reviewers."""
        inverse: Proposal = self._wait("revert", (reviewers,))
        return inverse

    def __str__(self) -> str:
        return str(self._async)


class ServiceDraft(Blocking, async_class=_ServiceDraft):
    """Changes for review. Synchronous version of `unanimity.durable.ServiceDraft`."""

    id = Attribute[str]()
    title = Attribute[str]()
    add = blocking(_ServiceDraft.add)
    propose = blocking(_ServiceDraft.propose, Proposal)
    apply = blocking(_ServiceDraft.apply)
