"""The web application. It starts runs and reports on them, but executes none.

uvicorn web:app --workers 2
curl -X PUT http://127.0.0.1:8000/customers/acme/reports/march
curl http://127.0.0.1:8000/reports/march
"""

from fastapi import FastAPI, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from settings import make_service

from unanimity import InvalidRequest, UnanimityError, durable
from unanimity.contrib.fastapi import Service, service_lifespan

make_report = durable.remote("make_report", queue="rendering")

app = FastAPI(lifespan=service_lifespan(lambda: make_service([])))


@app.put("/customers/{customer}/reports/{report}", status_code=202)
async def order(customer: str, report: str, service: Service) -> dict[str, str]:
    """Order a report. A client that gets no response can safely repeat the request."""
    run = await service.start_workflow(make_report, customer, report, id=f"report-{report}")
    return {"run": run.id}


@app.get("/reports/{report}")
async def progress(report: str, service: Service) -> dict[str, str | None]:
    try:
        run = await service.get_workflow(f"report-{report}").describe()
    except InvalidRequest:
        raise HTTPException(404, f"there is no report {report}") from None
    return {"state": run.state, "message": run.message}


@app.get("/ready")
async def ready(service: Service) -> Response:
    return Response(status_code=200 if await service.ready() else 503)


@app.exception_handler(UnanimityError)
async def not_accepted(request: Request, error: UnanimityError) -> JSONResponse:
    """Tell the client whether repeating the request can help (503) or not (409)."""
    is_final = isinstance(error, InvalidRequest) and not error.retryable
    return JSONResponse({"detail": str(error)}, 409 if is_final else 503)
