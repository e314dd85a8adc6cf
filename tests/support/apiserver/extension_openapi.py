"""The OpenAPI documents that an extension API server offers."""

from tests.support.apiserver.extension_server import (
    GROUP,
)

PATH = GROUP.lstrip("/")
KIND = {"group": "wardle.example.com", "version": "v1alpha1", "kind": "Flunder"}
META = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
SPEC = "com.example.wardle.v1alpha1.FlunderSpec"
FLUNDER = "com.example.wardle.v1alpha1.Flunder"


PATHS = {
    "/apis/other/v1/things": {"get": {}},
    f"{GROUP}/namespaces/{{namespace}}/flunders/{{name}}": {
        "get": {
            "x-kubernetes-action": "get",
            "x-kubernetes-group-version-kind": KIND,
            "operationId": "readFlunder",
            "responses": {"200": {"description": "OK"}},
            "produces": ["application/json"],
        },
        "parameters": [
            {"name": "namespace", "in": "path", "required": True, "type": "string", "uniqueItems": True}
        ],
    },
}


def schemas(root, text="Reference to another flunder."):
    return {
        FLUNDER: {
            "type": "object",
            "description": "A flunder.",
            "x-kubernetes-group-version-kind": [KIND],
            "properties": {
                "metadata": {"$ref": root + META},
                "spec": {"$ref": root + SPEC},
                "kind": {"type": "string"},
            },
        },
        SPEC: {"type": "object", "properties": {"reference": {"type": "string", "description": text}}},
        META: {"type": "object", "description": "not ours"},
        "unused": {"type": "object"},
    }


def offer_v3(wardle, **more):
    url = f"/openapi/v3/{PATH}?hash=AA"
    wardle.documents["/openapi/v3"] = {"paths": {PATH: {"serverRelativeURL": url}}}
    wardle.documents[f"/openapi/v3/{PATH}"] = {
        "openapi": "3.0.0",
        "info": {"title": "w", "version": "1"},
        "paths": PATHS,
        "components": {"schemas": schemas("#/components/schemas/", **more)},
    }


def offer_v2(wardle, **more):
    wardle.documents["/openapi/v2"] = {
        "swagger": "2.0",
        "paths": PATHS,
        "definitions": schemas("#/definitions/", **more),
    }
