// A job's program in Node. `jobs.py` describes its arguments.
const fs = require("node:fs");
const { setImmediate: nextTurn } = require("node:timers/promises");

// console.log ignores only the first error by itself. With this the program still exits with 0 after several.
process.stdout.on("error", () => {});

async function main() {
  for (const step of process.argv.slice(2)) {
    const [verb, argument] = step.split("=");
    if (verb === "wait") fs.readSync(Number(argument), Buffer.alloc(1));
    else if (verb === "mark") fs.writeFileSync(argument, "");
    else if (process.env.APPEND_TO) fs.appendFileSync(process.env.APPEND_TO, `${argument}\n`);
    else console.log(argument);
    await nextTurn(); // after an error, Node writes nothing more in the same turn of its loop
  }
}

main();
