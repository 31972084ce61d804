// Repeats a request while the page is visible.

const INTERVAL_MS = 2000;
// Each rejection is a line in the audit log, so a rejected request is retried only once a minute.
const REJECTED_INTERVAL_MS = 60_000;
// A search may read every name, so its pause is a multiple of the time that it took.
const SEARCH_PAUSE_FACTOR = 20;

/**
 * Call `load` repeatedly and pass its result to `show`, or its error to `fail`. Return the functions
 * `stop`, and `refresh`, which loads immediately. Both discard the result of a request in flight.
 */
export function poll({ load, show, fail, interval = INTERVAL_MS, isSearch = false }) {
  let round = 0;
  async function run(own) {
    const isCurrent = () => own === round;
    if (!isCurrent()) return;
    const started = performance.now();
    let delay = document.hidden ? INTERVAL_MS : interval;
    try {
      if (document.hidden) return;
      const result = await load();
      if (isCurrent()) show(result);
    } catch (error) {
      if (error.status === 403) delay = REJECTED_INTERVAL_MS;
      if (isCurrent()) fail(error);
    } finally {
      if (isSearch) delay = Math.max(delay, SEARCH_PAUSE_FACTOR * (performance.now() - started));
      setTimeout(run, delay, own);
    }
  }
  run(round);
  return { stop: () => { round += 1; }, refresh: () => run(round += 1) };
}
