// Input that the user has not sent. It survives a navigation and a reload, until the sign-out.

import { parseJson, stringifyJson } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { usePath } from "./router";
import { unlessBlocked } from "./store";

/** Like `useState`. `name` is unique in its page. A change of `base` returns to `initial`. */
export function useDraft<T>(name: string, initial: T, base = ""): [T, (next: T | ((old: T) => T)) => void] {
  const key = `flotilla.draft ${usePath()} ${name}`;
  const [, render] = useState({});
  const draft = useMemo(() => {
    const stored = unlessBlocked(() => parseJson(sessionStorage.getItem(key) ?? "") as [string, T]);
    if (stored && stored[0] !== base) {
      sessionStorage.removeItem(key);
    }
    return { value: stored?.[0] === base ? stored[1] : initial };
  }, [key, base]);

  function set(next: T | ((old: T) => T)) {
    draft.value = next instanceof Function ? next(draft.value) : next;
    unlessBlocked(() => sessionStorage.setItem(key, stringifyJson([base, draft.value])));
    render({});
  }

  return [draft.value, set];
}
