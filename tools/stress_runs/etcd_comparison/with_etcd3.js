// Uses the server at the first argument with the Node client etcd3. It prints no revision or id.
const { once } = require("node:events");
const { Etcd3 } = require("etcd3");

const refused = (call) => call.then(() => "not refused", (error) => error.constructor.name).then(console.log);

async function main(client) {
  const app = client.namespace("/app/");
  const watcher = await app.watch().prefix("").withPreviousKV().create();
  const events = [];
  watcher.on("put", (now, before) => events.push(`put ${now.key} ${now.value} ${before?.value}`));
  watcher.on("delete", (now, before) => events.push(`delete ${now.key} ${before?.value}`));
  await app.put("a").value("1");
  await app.put("b").value("2");
  console.log(`${(await app.put("a").value("3").getPrevious()).value}`, await app.get("none").string());
  console.log(await app.getAll().strings(), await app.getAll().count());
  console.log(await app.getAll().sort("Key", "Descend").limit(1).keys());
  for (const _ of [1, 2]) {
    const result = await app.if("a", "Value", "==", "3").then(app.put("a").value("4")).else(app.get("a")).commit();
    console.log(result.succeeded, result.responses.map((one) => one.response));
  }
  const add = () => client.stm({ retries: 50 }).transact(async (tx) => {
    await tx.put("sum").value(((await tx.get("sum").number()) ?? 0) + 1);
  });
  await Promise.all([add(), add(), add(), add()]);
  console.log(await client.get("sum").number());

  const lease = app.lease(600);
  await lease.put("leased").value("5");
  console.log((await lease.keepaliveOnce()).TTL);
  const gone = once(watcher, "delete");
  await lease.revoke();
  await gone;
  console.log(events);
  await watcher.cancel();
  await refused(client.put("x").value("").lease("12345").exec());

  const lock = await client.lock("mutex").acquire();
  await refused(client.lock("mutex").acquire());
  await lock.release();

  const election = client.election("election");
  const first = election.campaign("one");
  await once(first, "elected");
  const observer = await election.observe();
  const second = election.campaign("two");
  console.log(observer.leader());
  const elected = once(second, "elected");
  await first.resign();
  await elected;
  while (observer.leader() !== "two") await once(observer, "change");
  console.log(observer.leader());
  await observer.cancel();
  await second.resign();
  console.log((await client.cluster.memberList({})).members.length);
  console.log("done");
}

main(new Etcd3({ hosts: `http://${process.argv[2]}` })).catch(console.log).then(() => process.exit());
