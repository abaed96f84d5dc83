import { useCaller } from "../../app";

/** Whether the caller has the right on any collection. It only hides buttons: the server checks each call. */
export function useRight(right: "write" | "admin"): boolean {
  return useCaller().grants.some(({ rights }) => rights.includes(right));
}
