// Writes, reads and watches a key through kvorum.v1.Store. See docs/guide/other-languages.md.

const { randomUUID } = require("node:crypto");
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");

const options = { includeDirs: ["proto"], defaults: true, longs: String, enums: String };
const files = loadSync("kvorum_proto/store.proto", options);
const { Store } = grpc.loadPackageDefinition(files).kvorum.v1;
const nodes = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"].map(
  (address) => new Store(address, grpc.credentials.createInsecure()),
);
const AGAIN = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED];

// Retries on each node in turn. The request id ensures that a write is applied only once.
// `mayBeApplied` of the final error covers all attempts, not only the last one.
async function call(method, request, attempts = 5, mayBeApplied = false) {
  const node = nodes[attempts % nodes.length];
  try {
    return await new Promise((resolve, reject) => {
      const options = { deadline: Date.now() + 5000 };
      node[method](request, options, (error, answer) => (error ? reject(error) : resolve(answer)));
    });
  } catch (error) {
    const [code = "UNKNOWN_OUTCOME"] = error.metadata?.get("kvorum-error") ?? [];
    error.mayBeApplied = mayBeApplied || code === "UNKNOWN_OUTCOME";
    if (attempts === 1 || !AGAIN.includes(error.code)) throw error;
    return call(method, request, attempts - 1, error.mayBeApplied);
  }
}

async function main() {
  const key = Buffer.from("greeting");
  await call("put", { key, value: Buffer.from("hello"), requestId: randomUUID() });
  const { item } = await call("get", { key });
  console.log(item.value.toString());

  const watch = nodes[0].watch({ key, fromRevision: item.modRevision });
  watch.on("error", (error) => console.log(error.details));
  watch.on("data", ({ changes }) => {
    for (const { kind, item } of changes) {
      console.log(kind, item.value.toString());
      watch.cancel();
    }
  });
}

main();
