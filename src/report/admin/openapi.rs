//! `/api/v1/openapi.json`: the description of the API. The schemas are generated from the types.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::access::Permissions;
use super::daemon::Reloaded;
use super::events::EventList;
use super::history_api::History;
use super::http::{JSON, PROBLEM_JSON, ProblemDocument};
use super::monitoring_api::ScrapeTarget;
use super::overrides::{OverrideList, OverrideReply, RequestJson};
use crate::status::backend_goal::Usage;
use crate::status::{ClientList, ConnectionList, Status};

const TEXT: &str = "text/plain";

/// The errors that each request can get.
const COMMON_ERRORS: [(u16, &str); 4] = [
    (400, "The request is invalid."),
    (401, "The token is wrong, or this request needs one."),
    (
        403,
        "The token lacks the right, or the listener doesn't allow the request.",
    ),
    (421, "The header `Host` has no name of this node."),
];
const UNKNOWN_NAME: (u16, &str) = (404, "A name is unknown.");
const NO_ANSWER: (u16, &str) = (503, "The node has not answered in time.");
const DECLINED: (u16, &str) = (422, "The node has refused, and nothing has changed.");

/// The document, in version 3.1 of the specification.
pub(super) fn document() -> Value {
    let mut api = Description::new();
    describe_monitoring(&mut api);
    describe_reading(&mut api);
    describe_changes(&mut api);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "chinthe",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The admin server of a node. Any node answers for the whole cluster. \
                Later versions add fields to the replies.",
        },
        "security": [{ "token": [] }, {}],
        "paths": api.paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": api.replies.take_definitions(true),
        },
    })
}

fn describe_monitoring(api: &mut Description) {
    api.get::<String>("/livez", "live", "Whether the control loop runs.")
        .plain_text()
        .errors(&[(503, "It hangs.")]);
    let ready = api.get::<String>("/readyz", "ready", "Whether the node can serve.");
    let ready = ready
        .plain_text()
        .flag("verbose", "List each condition.")
        .errors(&[(503, "It can't.")]);
    ready.0["responses"]["503"]["content"][TEXT] = json!({ "schema": { "type": "string" } });
    api.get::<String>("/active", "active", "Whether this node holds a VIP.")
        .plain_text()
        .required("vip", "The name of the VIP.")
        .errors(&[UNKNOWN_NAME, (503, "It doesn't.")]);
    api.get::<String>("/metrics", "metrics", "The metrics for Prometheus.")
        .plain_text();
    api.get::<Vec<ScrapeTarget>>(
        "/api/v1/prometheus/targets",
        "scrapeTargets",
        "All nodes, for the service discovery of Prometheus.",
    );
}

fn describe_reading(api: &mut Description) {
    api.get::<Status>(
        "/api/v1/status",
        "status",
        "Nodes, VIPs, services, overrides and problems.",
    )
    .optional(
        "backend",
        "Only this `SERVICE/BACKEND`, and a usable backend beside it. It has no `last_minute`.",
    )
    .optional("service", "Only this service, its VIPs and their problems.")
    .errors(&[UNKNOWN_NAME]);
    api.get::<History>(
        "/api/v1/history",
        "history",
        "The traffic of each service in the last 15 minutes, through all nodes together.",
    )
    .optional("service", "Only this service.")
    .errors(&[UNKNOWN_NAME]);
    let events = api.get::<EventList>(
        "/api/v1/events",
        "events",
        "The latest events of all nodes. With `Accept: text/event-stream`, also each new one.",
    );
    let events = events
        .parameter(
            "after",
            json!({ "type": "integer", "minimum": 0 }),
            false,
            "Only the events with a higher `id`.",
        )
        .errors(&[(503, "Too many clients follow the stream.")]);
    events.0["responses"]["200"]["content"]["text/event-stream"] = json!({});
    api.get::<OverrideList>(
        "/api/v1/administration",
        "overrides",
        "The overrides, and their latest ends.",
    );
    api.get::<Usage>(
        "/api/v1/usage",
        "usage",
        "Whether a backend still has connections on any node. It needs a token, with any right.",
    )
    .required(
        "backend",
        "`SERVICE/BACKEND`, `*/BACKEND` or `SERVICE/BACKEND/ADDRESS`.",
    )
    .errors(&[UNKNOWN_NAME, NO_ANSWER]);
    api.get::<ClientList>(
        "/api/v1/clients",
        "clients",
        "The busiest and the refused clients. It needs the right `read`.",
    )
    .selects_clients();
    api.get::<ConnectionList>(
        "/api/v1/connections",
        "connections",
        "The open connections. It needs the right `read`.",
    )
    .selects_clients()
    .optional("backend", "Only those to the backends with this name.");
    api.get::<Permissions>(
        "/api/v1/rights",
        "rights",
        "What the sender of this request may do.",
    );
    api.get::<Map<String, Value>>("/api/v1/openapi.json", "description", "This document.");
}

fn describe_changes(api: &mut Description) {
    let requests =
        SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    let body = requests.into_generator().subschema_for::<RequestJson>();
    let change = api.post::<OverrideReply>(
        "/api/v1/administration",
        "change",
        "`drain`, `maint`, `ready`, `weight`, `add`, `remove`, `move`, `block` and `unblock`. The reply follows when all running nodes apply the change. Repeating it does no harm.",
    );
    let change = change.errors(&[
        UNKNOWN_NAME,
        (
            409,
            "The change would do harm, and was not made. See `force`.",
        ),
        (413, "The body is too large."),
        (415, "The body is not `application/json`."),
        (422, "The backend can't have this address, can't become the writer, or is the writer and can't be drained."),
        (
            503,
            "The node is busy, or the cluster takes no more overrides.",
        ),
        (
            504,
            "The change was made, but a node has not confirmed it, or the `wait` has failed.",
        ),
    ]);
    change.0["requestBody"] = json!({ "required": true, "content": { JSON: {
        "schema": body,
        "examples": {
            "add": { "value": { "target": { "backend": "app/pool/192.0.2.11:8080" }, "registered": true } },
            "drain": { "value": { "target": { "backend": "app/web1" }, "state": "drain", "wait": true } },
            "writer": { "value": { "target": { "backend": "db/db2" }, "writer": true } },
            "switch": { "value": { "weights": [{ "backend": "app/blue", "weight": 0 }, { "backend": "app/green", "weight": 1 }] } },
        },
    } } });
    api.post::<Reloaded>(
        "/api/v1/reload",
        "reload",
        "Applies the configuration file again. It needs the right `all`.",
    )
    .flag("cluster", "Reload all nodes, or none.")
    .optional(
        "without",
        "With `cluster`: the nodes to leave out, separated by commas.",
    )
    .flag("force", "Also if the file would cut clients off.")
    .errors(&[DECLINED, NO_ANSWER]);
    api.post::<Reloaded>(
        "/api/v1/upgrade",
        "upgrade",
        "Switches this node to the installed binary. It needs the right `all`.",
    )
    .flag("if_new", "Only reload if that binary is the running one.")
    .errors(&[DECLINED, NO_ANSWER]);
    api.post::<String>(
        "/api/v1/forget",
        "forget",
        "Removes a dead node that the file doesn't name. It needs the right `all`.",
    )
    .required("node", "The name of the node.")
    .errors(&[DECLINED, NO_ANSWER]);
    api.post::<String>(
        "/api/v1/adopt",
        "adopt",
        "Takes a VIP over from keepalived. It needs the right `all`.",
    )
    .required("vip", "The name of the VIP.")
    .flag("undo", "Give it back.")
    .errors(&[DECLINED, NO_ANSWER]);
}

struct Description {
    paths: Value,
    replies: SchemaGenerator,
}

/// One method at one path.
struct Operation<'a>(&'a mut Value);

impl Description {
    fn new() -> Self {
        let settings = SchemaSettings::draft2020_12().for_serialize();
        let settings = settings.with(|own| own.definitions_path = "/components/schemas".into());
        let mut replies = settings.into_generator();
        replies.subschema_for::<ProblemDocument<'_>>();
        Self {
            paths: json!({}),
            replies,
        }
    }

    fn get<Reply: JsonSchema>(&mut self, path: &str, id: &str, text: &str) -> Operation<'_> {
        self.add::<Reply>("get", path, id, text)
    }

    fn post<Reply: JsonSchema>(&mut self, path: &str, id: &str, text: &str) -> Operation<'_> {
        self.add::<Reply>("post", path, id, text)
    }

    fn add<Reply: JsonSchema>(
        &mut self,
        method: &str,
        path: &str,
        id: &str,
        text: &str,
    ) -> Operation<'_> {
        let schema = self.replies.subschema_for::<Reply>();
        let operation = &mut self.paths[path][method];
        *operation = json!({
            "operationId": id,
            "description": text,
            "parameters": [],
            "responses": { "200": { "description": "Done.", "content": { JSON: { "schema": schema } } } },
        });
        Operation(operation).errors(&COMMON_ERRORS)
    }
}

impl Operation<'_> {
    fn plain_text(self) -> Self {
        self.0["responses"]["200"]["content"] = json!({ TEXT: { "schema": { "type": "string" } } });
        self
    }

    fn errors(self, errors: &[(u16, &str)]) -> Self {
        for (status, text) in errors {
            let schema = json!({ "$ref": "#/components/schemas/ProblemDocument" });
            self.0["responses"][status.to_string()] =
                json!({ "description": text, "content": { PROBLEM_JSON: { "schema": schema } } });
        }
        self
    }

    fn parameter(self, name: &str, schema: Value, is_required: bool, text: &str) -> Self {
        let mut parameter =
            json!({ "name": name, "in": "query", "required": is_required, "description": text });
        parameter["schema"] = schema;
        if let Value::Array(parameters) = &mut self.0["parameters"] {
            parameters.push(parameter);
        }
        self
    }

    fn required(self, name: &str, text: &str) -> Self {
        self.parameter(name, json!({ "type": "string" }), true, text)
    }

    fn optional(self, name: &str, text: &str) -> Self {
        self.parameter(name, json!({ "type": "string" }), false, text)
    }

    fn flag(self, name: &str, text: &str) -> Self {
        self.parameter(name, json!({ "type": "boolean" }), false, text)
    }

    fn selects_clients(self) -> Self {
        self.optional("service", "Only those of this service.")
            .optional(
                "client",
                "Only those with this address, or from this network.",
            )
            .optional("node", "Only those of this node.")
            .errors(&[UNKNOWN_NAME, NO_ANSWER])
    }
}
