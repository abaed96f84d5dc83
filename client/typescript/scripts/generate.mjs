// Generates `src/generated` from the OpenAPI description of a server.
//
// Usage: FLOTILLA_BIN=PROGRAM npm run generate [-- --check]

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { get } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { json } from "node:stream/consumers";

import openapiTS, { astToString } from "openapi-typescript";
import { format, resolveConfig } from "prettier";
import ts from "typescript";

const HEADER = "// Generated from /v1/openapi.json by `npm run generate`. Do not edit.\n\n";
const JSON_LINES = "application/x-ndjson";
/** The JavaScript types that the client converts to these messages. */
const FURTHER_TYPES = {
  VectorInput: "| Float32Array | Float64Array | Int8Array | Uint8Array | Float32Array[]",
  ValueInput: "| Date",
};

/** Does not use the client, which cannot be built without the generated files. */
async function fetchDescription(program) {
  const folder = mkdtempSync(join(tmpdir(), "flotilla-generate-"));
  const server = spawn(program, ["open", folder], { stdio: ["pipe", "pipe", "inherit"] });
  try {
    const [line] = await once(createInterface(server.stdout), "line");
    const request = get({ socketPath: JSON.parse(line).socket, path: "/v1/openapi.json", agent: false });
    const [response] = await once(request, "response");
    return await json(response);
  } finally {
    server.stdin.end();
    await once(server, "exit");
    rmSync(folder, { recursive: true });
  }
}

/** Converts `Aggregation.Terms`, or a reference to it, to `AggregationTerms`. */
function typeName(schema) {
  return schema.split("/").at(-1).replaceAll(".", "");
}

function docComment(text) {
  return text ? `/** ${text.trim().replaceAll("*/", "*\\/").replaceAll("\n", "\n * ")} */\n` : "";
}

async function messages(api) {
  const nodes = await openapiTS(
    { ...api, paths: {} },
    {
      transform: (schema) =>
        schema.format?.endsWith("int64") ? ts.factory.createTypeReferenceNode("Int64") : undefined,
    },
  );
  // The generator declares all schemas as members of one type, where recursive unions do not compile.
  const components = nodes.find((node) => node.name?.text === "components");
  const schemas = components.members.find((member) => member.name.text === "schemas");
  const declarations = schemas.type.members.map(({ name, type }) => {
    const text = astToString(type)
      .replaceAll("Record<string, never>", "{ [key: string]: never }")
      .replace(/components\["schemas"\]\["(.+?)"\]/g, (_, schema) => typeName(schema))
      .replace(/^ *(\/\*\* Format: \w+ \*\/|\* Format: \w+)\n|@description |@enum \{\w+\}/gm, "")
      .replace(/^( *\*) +/gm, "$1 ");
    const comment = docComment(api.components.schemas[name.text].description);
    return `${comment}export type ${typeName(name.text)} = ${text} ${FURTHER_TYPES[name.text] ?? ""};`;
  });
  const int64 = `${docComment("A response contains a `bigint` only if the magnitude is 2^53 or more.")}export type Int64 = number | bigint;`;
  return [int64, ...declarations].join("\n\n");
}

function methods(api) {
  const rpcs = Object.entries(api.paths).map(([path, { post }]) => ({
    name: path.replace("/v1/", ""),
    description: post.description,
    request: content(post.requestBody),
    response: content(post.responses[200]),
  }));
  const members = rpcs.map(
    ({ name, description, request, response }) => `${docComment(description)}"${name}": {
      request: v1.${request.type}; isRequestStream: ${request.isStream};
      response: v1.${response.type}; isResponseStream: ${response.isStream};
    };`,
  );
  const streams = (direction) =>
    JSON.stringify(rpcs.filter((rpc) => rpc[direction].isStream).map((rpc) => rpc.name));
  return `import type * as v1 from "./messages.js";

    /** The messages of each RPC. */
    export interface Methods {\n${members.join("\n")}}

    export const REQUEST_STREAMS = new Set(${streams("request")});
    export const RESPONSE_STREAMS = new Set(${streams("response")});`;
}

function content(body) {
  // Streams of Arrow have no message.
  const [contentType, { schema }] = Object.entries(body.content).find(([, each]) => each.schema?.$ref);
  return { type: typeName(schema.$ref), isStream: contentType === JSON_LINES };
}

const api = await fetchDescription(process.env.FLOTILLA_BIN ?? "../../target/debug/flotilla");
for (const [name, source] of Object.entries({ messages: await messages(api), methods: methods(api) })) {
  const filepath = `src/generated/${name}.ts`;
  const text = await format(HEADER + source, { ...(await resolveConfig(filepath)), filepath });
  if (!process.argv.includes("--check")) {
    writeFileSync(filepath, text);
  } else if (readFileSync(filepath, "utf8") !== text) {
    console.error(`${filepath} differs from the server's API: run \`npm run generate\` in client/typescript`);
    process.exitCode = 1;
  }
}
