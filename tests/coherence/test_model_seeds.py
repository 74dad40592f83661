"""The seeds with which the model kernel has found faults."""

import pytest

from tests.support.model.command import model

FOUND = {
    493041419: "a job is claimed once although the daemon of the second rename has crashed",
    927237316: "a refused revalidation of a rename's target does not count as its refusal",
    927237871: "an earlier refusal does not let a rename between two names of one file pass",
    927237826: "an earlier denial does not let an open pass after its permission is withdrawn",
    927237615: "a rename keeps the mounts inside from a thread that has found the name expired",
    998907303: "a refusal that a crashed daemon has not sent does not let its request pass",
    138436157: "an open that would create a file is refused only once for its directory's mode",
    138436466: "a copy whose answer was lost with a connection gets its length",
    138436879: "after a crash a file is found in the directory that has replaced a cached one",
    698061860: "a job is claimed once after a crash, also by a caller whose system call is unknown",
    698061961: "a reader that opens a key during an append gets no zeros",
    698062154: "a successor does not refuse a repeated lookup",
    698062448: "after a crash an open is not denied by the file that its name has had",
    23576915: "a secret's writer is not told of an earlier draft that was lost",
    23577302: "after a crash a thread's earlier refusal does not let its next rename pass",
    23578465: "after a crash a refused revalidation does not let a rename pass",
    468006364: "after a crash a walk is repeated that has met a removed directory",
    468007354: "after a reconnection a call that only seems repeated does not pass through a former name",
    468005840: "a client's reader gets the append for which its open has waited",
    468007273: "a secret's reader that has waited for a writer does not keep the former size",
    468007385: "an unknown caller is not denied by a directory that another host has removed",
    161318317: "a directory that a holder with nowsync has closed cannot be passed on another host",
    161319465: "a repeated walk is not refused for the former path of a moved directory",
    1855: "a call that ended in the kernel does not let the next one pass a directory that was closed since",
    321484035: "a repeated rename waits for the invalidation of its directory's former name",
    321485285: "a restart just after a crash goes on checking the names of the crashed daemon",
    321485596: "a stat is not refused for an invalidation that its own lock holds up",
    321485802: "a reader that waits during a handover is left to the successor",
    961167981: "a refused revalidation does not let a rename pass although the kernel forgets its inode",
    554519115: "a successor does not take the first size that it gives for the kernel's",
    927238411: "the successor of a lone member checks the names that its clients have changed",
    146447978: "a second crash does not let a hidden caller's rename pass whose refusal was waiting",
    1346: "the invalidation that a hold has kept back does not overtake the next call's attributes",
    970546676: "a name that a repeated call has looked up is not cached for another thread",
    970546787: "after a crash a call that has ended in the kernel does not let the next one pass",
    970547013: "a call that has ended in the kernel does not let the next one be denied by a former file",
    75892814: "a repeated walk is not refused for the former path of a moved file",
    75893823: "a handover waits for the secret that an unlock is storing",
    75894095: "an open beside a local rename over the key sees what another host has written since",
    824290156: "another file's sync waits for a secret that is just being stored",
    509304839: "a later change in a directory does not overtake the attributes that admit a caller",
    509304880: "a rename does not pass through the outdated name that is also its target",
    180362036: "an open beside a local rename is checked also if the replaced key has had another name",
    96884179: "a client's check of permissions does not bring back the former path of a repeated walk",
    406995210: "after a crash a rename is checked also if its target has been looked up since",
    4523109: "after a crash a repeated rename is not refused again when its directories are cached",
    630491451: "a rename does not pass from a directory's former path to its present one",
    671575352: "a successor keeps a directory's name that an outdated one has had before",
    458242429: "a successor also keeps such a directory's name if it has had no timeout",
    863775734: "a rename just after a restart keeps the mounts inside a directory whose name expires",
    863776672: "after a crash a refused revalidation of an unknown name does not let a rename pass",
    418167752: "a hidden caller whose refused revalidation has waited does not pass a closed directory",
    418167790: "a hidden caller does not pass the sticky bit by an owner that the kernel has kept",
    908922013: "a reconnection while a hidden caller's refusal waits does not refuse its repetition",
    908922423: "a reader's fstat after an append does not wait for its own claim",
    908923461: "a rename whose source was refused in a replaced directory is not refused again",
}


@pytest.mark.parametrize("seed", FOUND, ids=FOUND.get)
def test_a_seed_that_has_found_a_fault(seed: int) -> None:
    model("--seeds", f"{seed}-{seed}")
