import assert from "node:assert/strict";
import { once } from "node:events";
import { PassThrough } from "node:stream";
import * as k8s from "@kubernetes/client-node";

const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);
const namespace = "default", name = "settings";

const informer = k8s.makeInformer(config, "/api/v1/namespaces/default/configmaps", () => core.listNamespacedConfigMap({ namespace }));
const deleted = new Promise((resolve) => informer.on("delete", resolve));
await informer.start();

const made = await core.createNamespacedConfigMap({ namespace, body: { metadata: { name }, data: { a: "1" } } });
await core.patchNamespacedConfigMap({ namespace, name, body: [{ op: "add", path: "/data/b", value: "2" }] });
await assert.rejects(core.replaceNamespacedConfigMap({ namespace, name, body: made }), { code: 409 });
const objects = k8s.KubernetesObjectApi.makeApiClient(config);
const applied = { apiVersion: "v1", kind: "ConfigMap", metadata: { namespace, name }, data: { c: "3" } };
await objects.patch(applied, undefined, undefined, "node", false, k8s.PatchStrategy.ServerSideApply);
assert.equal((await objects.list("v1", "ConfigMap", namespace)).items[0].metadata.uid, made.metadata.uid);
await core.deleteNamespacedConfigMap({ namespace, name });
assert.deepEqual((await deleted).data, { a: "1", b: "2", c: "3" });
await assert.rejects(core.readNamespacedConfigMap({ namespace, name }), { code: 404, body: /"kind":"configmaps"},"code":404}\n$/ });

assert.equal(await core.readNamespacedPodLog({ namespace, name: "p" }), "one\ntwo\n");
const stderr = new PassThrough();
const status = await new Promise((resolve) => new k8s.Exec(config).exec(namespace, "p", "main", ["fail"], null, stderr, null, false, resolve));
assert.deepEqual([status.details.causes[0].message, String(await once(stderr, "data"))], ["3", "sorry\n"]);

console.log("done");
process.exit(0);
