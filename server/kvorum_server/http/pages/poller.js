// Repeats a request while the page is visible.

const INTERVAL_MS = 2000;
// Each rejection is a line in the audit log, so a rejected request is retried only once a minute.
const REJECTED_INTERVAL_MS = 60_000;

/** Call `load` repeatedly and pass its result to `show`, or its error to `fail`. Return a stop function. */
export function poll({ load, show, fail, interval = INTERVAL_MS }) {
  let isStopped = false;
  async function run() {
    if (isStopped) return;
    let delay = interval;
    if (!document.hidden) {
      await load().then((result) => isStopped || show(result), (error) => {
        if (error.status === 403) delay = REJECTED_INTERVAL_MS;
        if (!isStopped) fail(error);
      });
    }
    setTimeout(run, delay);
  }
  run();
  return () => { isStopped = true; };
}
