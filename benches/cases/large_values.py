"""The workflows of `large_workflows`, for us. Their peer is in `large_values_dbos`."""

from __future__ import annotations

from journals import service_for
from large_workflows import JOBS
from measure import Case, Row, main, run_callers
from payloads import check

from unanimity import durable


async def measure(case: Case) -> Row:
    """Each caller starts a run, and waits for its result."""
    job = JOBS[case.subject](durable.step, durable.workflow)

    async def operation(_: int) -> None:
        run = await service.start_workflow(job.workflow, job.argument)
        check(await run.result(), job.result)

    async with service_for(case, {}, [job.workflow]) as service:
        return await run_callers(case, operation)


if __name__ == "__main__":
    main(dict.fromkeys(JOBS, measure))
